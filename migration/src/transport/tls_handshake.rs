//! The TLS handshake of either end, without IO. rustls runs it and verifies the certificates.

use std::sync::Arc;

use rustls::client::UnbufferedClientConnection;
use rustls::pki_types::ServerName;
use rustls::server::UnbufferedServerConnection;
use rustls::unbuffered::{ConnectionState, EncodeError, UnbufferedStatus};
use rustls::{ClientConfig, CommonState, Error, ServerConfig};

use super::tls_records::{KeySchedule, Records};

/// A connection that rustls has not handed over yet.
pub(super) enum Handshake {
    Client(UnbufferedClientConnection),
    Server(UnbufferedServerConnection),
}

/// The result of [`Handshake::step`].
pub(super) enum Step {
    /// Send the output, and take another step.
    Progressed,
    /// Every complete record of the input is processed.
    NeedsInput,
    /// The peer has closed its side.
    Closed,
}

impl Handshake {
    /// Starts the handshake with a server whose certificate must carry `name`.
    pub fn client(config: Arc<ClientConfig>, name: ServerName<'static>) -> Result<Self, Error> {
        let mut config = Arc::unwrap_or_clone(config);
        config.enable_secret_extraction = true;
        UnbufferedClientConnection::new(Arc::new(config), name).map(Self::Client)
    }

    /// Awaits the handshake of a client. It gets no session tickets: sessions are never resumed, and the source should not
    /// be left with unread input.
    pub fn server(config: &ServerConfig) -> Result<Self, Error> {
        let mut config = config.clone();
        config.enable_secret_extraction = true;
        config.send_tls13_tickets = 0;
        UnbufferedServerConnection::new(Arc::new(config)).map(Self::Server)
    }

    pub fn state(&self) -> &CommonState {
        match self {
            Self::Client(connection) => connection,
            Self::Server(connection) => connection,
        }
    }

    /// Processes `input[*from..]`, and advances `from`. Records for the peer are added to `output`, and data that arrived
    /// together with the end of the handshake to `data`. After an error, one more step yields the alert.
    pub fn step(
        &mut self,
        input: &mut [u8],
        from: &mut usize,
        data: &mut Vec<u8>,
        output: &mut Vec<u8>,
    ) -> Result<Step, Error> {
        let input = &mut input[*from..];
        match self {
            Self::Client(connection) => handle(connection.process_tls_records(input), from, data, output),
            Self::Server(connection) => handle(connection.process_tls_records(input), from, data, output),
        }
    }

    /// Takes the connection over from rustls, which must have processed every complete input record.
    pub fn finish(self) -> Result<Records, Error> {
        match self {
            Self::Client(connection) => {
                let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
                Records::new(secrets, KeySchedule::Client(schedule))
            }
            Self::Server(connection) => {
                let (secrets, schedule) = connection.dangerous_into_kernel_connection()?;
                Records::new(secrets, KeySchedule::Server(schedule))
            }
        }
    }
}

fn handle<Side>(
    status: UnbufferedStatus<'_, '_, Side>,
    from: &mut usize,
    data: &mut Vec<u8>,
    output: &mut Vec<u8>,
) -> Result<Step, Error> {
    *from += status.discard;
    match status.state? {
        ConnectionState::ReadTraffic(mut traffic) => {
            while let Some(record) = traffic.next_record().transpose()? {
                *from += record.discard;
                data.extend_from_slice(record.payload);
            }
        }
        ConnectionState::EncodeTlsData(mut records) => {
            let at = output.len();
            if let Err(EncodeError::InsufficientSize(size)) = records.encode(&mut []) {
                output.resize(at + size.required_size, 0);
            }
            records
                .encode(&mut output[at..])
                .map_err(|error| Error::General(error.to_string()))?;
        }
        // The records are already in `output`, which is sent before anything else.
        ConnectionState::TransmitTlsData(records) => records.done(),
        ConnectionState::PeerClosed | ConnectionState::Closed => return Ok(Step::Closed),
        ConnectionState::BlockedHandshake | ConnectionState::WriteTraffic(_) => return Ok(Step::NeedsInput),
        other => return Err(Error::General(format!("{other:?} is not expected"))),
    }
    Ok(Step::Progressed)
}
