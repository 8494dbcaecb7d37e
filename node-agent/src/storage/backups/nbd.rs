//! Reads a volume on an NBD export, one request at a time. A server may accept only one client, so no connection outlives its use.

use std::io::{self, Read, Write};
use std::net::TcpStream;
use std::time::Duration;

use drover_proto::nbd::Export;
use drover_proto::nbd::handshake::{ExportInfo, Handshake, Step};
use drover_proto::v1::Volume;
use drover_proto::{ApiError, Code};

use crate::storage::content::Content;
use crate::storage::volumes::writer_generation_in;

/// Time limit for each read and write of the connection.
const SILENCE_MAX: Duration = Duration::from_secs(60);
/// Numbers from `doc/proto.md` of the NetworkBlockDevice project.
const REQUEST_MAGIC: u32 = 0x2560_9513;
const REPLY_MAGIC: u32 = 0x6744_6698;
const COMMAND_READ: u32 = 0;
const COMMAND_DISCONNECT: u32 = 2;

/// A connection to an export.
pub(super) struct ExportReader {
    socket: TcpStream,
    info: ExportInfo,
}

impl ExportReader {
    /// Connects to the volume's export; blocks.
    pub(super) fn open(volume: &Volume) -> Result<Self, ApiError> {
        let reader = Self::connect(&volume.export).map_err(|error| unusable(volume, &error))?;
        let (bytes, needed) = (reader.info.bytes, volume.size_bytes);
        if bytes < needed {
            let error = io::Error::other(format!("it has {bytes} bytes, but the volume has {needed}"));
            return Err(unusable(volume, &error));
        }
        Ok(reader)
    }

    /// The version of the volume's content, from the fencing token after its data. Blocking. `writes`: the disk is writable.
    pub(super) fn version(volume: &Volume, writes: bool) -> Result<String, ApiError> {
        // A server may refuse to read less than a sector.
        let mut sector = [0; 512];
        let mut reader = Self::open(volume)?;
        if reader.info.bytes - volume.size_bytes >= sector.len() as u64 {
            let read = reader.read(&mut sector, volume.size_bytes);
            read.map_err(|error| unusable(volume, &error))?;
        }
        let generation = writer_generation_in(&sector).unwrap_or(0);
        // Detect a newer writer by its generation, because an NBD export has no lock.
        if writes && generation > volume.writer_generation {
            let message = format!(
                "export {} is used by a VM that was started meanwhile",
                volume.export
            );
            return Err(ApiError::new(Code::DiskLocked, message));
        }
        Ok(generation.to_string())
    }

    fn connect(uri: &str) -> io::Result<Self> {
        let export = uri.parse::<Export>().map_err(io::Error::other)?;
        let mut socket = export.connect()?;
        socket.set_nodelay(true)?;
        socket.set_read_timeout(Some(SILENCE_MAX))?;
        socket.set_write_timeout(Some(SILENCE_MAX))?;
        let mut handshake = Handshake::new(&export.name);
        loop {
            let mut bytes = vec![0; handshake.needs()];
            socket.read_exact(&mut bytes)?;
            match handshake
                .advance(&bytes)
                .map_err(|why| io::Error::other(format!("it {why}")))?
            {
                Step::Send(message) => socket.write_all(&message)?,
                Step::Receive => {}
                Step::Done(info) => return Ok(Self { socket, info }),
            }
        }
    }

    /// Sends a request whose cookie is its offset.
    fn request(&mut self, command: u32, at: u64, length: u32) -> io::Result<()> {
        let head = [REQUEST_MAGIC, command].map(u32::to_be_bytes).concat();
        let place = [at, at].map(u64::to_be_bytes).concat();
        self.socket
            .write_all(&[head, place, length.to_be_bytes().to_vec()].concat())
    }
}

impl Content for ExportReader {
    fn bytes(&self) -> io::Result<u64> {
        Ok(self.info.bytes)
    }

    /// Reports the whole range as data, because NBD simple replies do not describe holes.
    fn next_data(&mut self, at: u64, end: u64) -> io::Result<Option<(u64, u64)>> {
        Ok((at < end).then_some((at, end)))
    }

    fn read(&mut self, out: &mut [u8], mut at: u64) -> io::Result<()> {
        for part in out.chunks_mut(self.info.payload_max as usize) {
            self.request(COMMAND_READ, at, part.len() as u32)?;
            let mut reply = [0; 16];
            self.socket.read_exact(&mut reply)?;
            if reply[..4] != REPLY_MAGIC.to_be_bytes() || reply[8..] != at.to_be_bytes() {
                return Err(io::Error::other("its server violates the NBD protocol"));
            }
            let error = u32::from_be_bytes([reply[4], reply[5], reply[6], reply[7]]);
            if error != 0 {
                return Err(io::Error::other(format!(
                    "its server reports error {error} at offset {at}"
                )));
            }
            self.socket.read_exact(part)?;
            at += part.len() as u64;
        }
        Ok(())
    }
}

impl Drop for ExportReader {
    fn drop(&mut self) {
        // Best effort: without a disconnect request, the server only logs a lost client.
        let _ = self.request(COMMAND_DISCONNECT, 0, 0);
    }
}

fn unusable(volume: &Volume, error: &io::Error) -> ApiError {
    let message = format!("export {} cannot be read: {error}", volume.export);
    ApiError::new(Code::DiskUnusable, message)
}

#[cfg(test)]
mod tests {
    use std::net::TcpListener;

    use super::*;

    const SIZE: usize = 10 * 512;

    /// A volume whose server accepts one connection and requests of up to 4096 bytes. `data` includes the fencing token.
    fn served(data: Vec<u8>) -> Volume {
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let export = format!("nbd://{}/disk", listener.local_addr().unwrap());
        std::thread::spawn(move || {
            let (mut client, _) = listener.accept().unwrap();
            client.write_all(b"NBDMAGICIHAVEOPT\0\x03").unwrap();
            client.read_exact(&mut [0; 32]).unwrap();
            let size = [&[0_u8, 0][..], &(data.len() as u64).to_be_bytes(), &[0, 1]].concat();
            let limits = vec![0, 3, 0, 0, 2, 0, 0, 0, 16, 0, 0, 0, 16, 0];
            for (kind, info) in [(3, size), (3, limits), (1, Vec::new())] {
                let head = [0x0003_e889, 0x0455_65a9, 7, kind, info.len() as u32].map(u32::to_be_bytes);
                client.write_all(&[head.concat(), info].concat()).unwrap();
            }
            let mut request = [0; 28];
            while client.read_exact(&mut request).is_ok() && request[7] == 0 {
                let at = u64::from_be_bytes(request[16..24].try_into().unwrap()) as usize;
                let length = u32::from_be_bytes(request[24..].try_into().unwrap()) as usize;
                assert!(length <= 4096);
                let reply = [
                    &REPLY_MAGIC.to_be_bytes()[..],
                    &[0; 4],
                    &request[8..16],
                    &data[at..at + length],
                ];
                client.write_all(&reply.concat()).unwrap();
            }
        });
        Volume {
            export,
            size_bytes: SIZE as u64,
            writer_generation: 5,
            ..Volume::default()
        }
    }

    #[test]
    fn reads_respect_the_server_request_size_limit() {
        let data: Vec<u8> = (0..SIZE).map(|at| (at % 251) as u8).collect();
        let (mut reader, mut copy) = (ExportReader::open(&served(data.clone())).unwrap(), vec![0; SIZE]);
        reader.read(&mut copy, 0).unwrap();
        assert_eq!(copy, data);
    }

    #[test]
    fn export_with_a_later_writer_or_smaller_size_is_rejected() {
        let version = |generation: u64, bytes: usize| {
            let fields = [*b"DROVERWR", generation.to_le_bytes(), [0; 8]].concat();
            let digest = blake3::hash(&fields).as_bytes()[..16].to_vec();
            let mut data = [vec![0; SIZE], fields, digest].concat();
            data.resize(bytes, 0);
            ExportReader::version(&served(data), true).map_err(|fault| fault.code)
        };
        assert_eq!(version(5, SIZE + 512), Ok("5".to_owned()));
        assert_eq!(version(6, SIZE + 512), Err(Code::DiskLocked));
        assert_eq!(version(5, SIZE - 512), Err(Code::DiskUnusable));
    }
}
