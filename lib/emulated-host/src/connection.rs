//! The outside's end of a connection to an emulated host.

use std::fs::File;
use std::io::{self, Write};
use std::net::{Ipv4Addr, TcpStream};
use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::wire::{Call, Frame, Request};
use crate::{Error, Token};

/// How an emulated host is reached.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Address {
    /// Its port on 127.0.0.1.
    pub port: u16,
    /// Its secret.
    pub token: Token,
}

/// A connection, good for one request.
#[derive(Debug)]
pub struct Connection {
    stream: TcpStream,
    token: Token,
}

impl Connection {
    /// Connects.
    ///
    /// # Errors
    /// Nobody listens.
    pub fn open(address: &Address) -> Result<Self, Error> {
        let stream = TcpStream::connect((Ipv4Addr::LOCALHOST, address.port)).map_err(lost)?;
        stream.set_nodelay(true).map_err(lost)?;
        Ok(Self {
            stream,
            token: address.token.clone(),
        })
    }

    /// Runs a program; `output` gets what it prints as it comes. Its exit code.
    ///
    /// # Errors
    /// It could not be started, or the host ended.
    pub fn run(
        mut self,
        program: &Path,
        arguments: &[&str],
        output: impl FnMut(&[u8]),
    ) -> Result<i32, Error> {
        self.call(Request::Run {
            program: program.to_owned(),
            arguments: arguments.iter().map(|&argument| argument.to_owned()).collect(),
        })?;
        self.finish(output)
    }

    /// Stores a file of this machine.
    ///
    /// # Errors
    /// It cannot be read, or stored there.
    pub fn store(mut self, file: &Path, path: &Path, mode: u32) -> Result<(), Error> {
        let mut content = File::open(file).map_err(Error::io(file))?;
        let bytes = content.metadata().map_err(Error::io(file))?.len();
        self.call(Request::Store {
            path: path.to_owned(),
            mode,
            bytes,
        })?;
        let copied = io::copy(&mut io::Read::take(&mut content, bytes), &mut self.stream);
        match copied {
            Ok(copied) if copied < bytes => Err(Error::Refused(format!("{} became shorter", file.display()))),
            // It says why it no longer reads.
            _ => self.finish(|_| {}).map(drop),
        }
    }

    /// Switches the host off.
    ///
    /// # Errors
    /// It did not answer.
    pub fn power_off(mut self) -> Result<(), Error> {
        self.call(Request::PowerOff)?;
        self.finish(|_| {}).map(drop)
    }

    fn call(&mut self, request: Request) -> Result<(), Error> {
        let token = self.token.clone();
        Call { token, request }.write(&mut self.stream).map_err(lost)?;
        self.stream.flush().map_err(lost)
    }

    fn finish(mut self, mut output: impl FnMut(&[u8])) -> Result<i32, Error> {
        loop {
            match Frame::read(&mut self.stream).map_err(lost)? {
                Frame::Output(bytes) => output(&bytes),
                Frame::Done(status) => return Ok(status),
                Frame::Failed(why) => return Err(Error::Refused(why)),
            }
        }
    }
}

fn lost(source: io::Error) -> Error {
    Error::Io {
        what: "the connection to the emulated host".to_owned(),
        source,
    }
}
