//! Tests both ends against the ordinary connections of rustls, whose ciphers come from another library.

use std::net::TcpListener;
use std::ops::DerefMut;
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, LazyLock};
use std::thread;

use drover_pki::{ClusterCa, Credentials, IdentityKind, TlsFiles, host_dns};
use nix::sys::socket::{setsockopt, sockopt};
use proptest::collection::vec;
use proptest::prelude::*;
use proptest::test_runner::RngSeed;
use rustls::crypto::ring::{cipher_suite, default_provider};
use rustls::pki_types::ServerName;
use rustls::{
    ClientConnection, ConnectionCommon, ServerConfig, ServerConnection, StreamOwned, SupportedCipherSuite,
};

use super::*;

static SUITES: [SupportedCipherSuite; 3] = [
    cipher_suite::TLS13_AES_128_GCM_SHA256,
    cipher_suite::TLS13_AES_256_GCM_SHA384,
    cipher_suite::TLS13_CHACHA20_POLY1305_SHA256,
];

static CONFIGS: LazyLock<(Arc<rustls::ClientConfig>, Arc<ServerConfig>)> = LazyLock::new(|| {
    let dir = tempfile::tempdir().unwrap();
    let ca = ClusterCa::create("test").unwrap();
    ca.issue_to(dir.path(), IdentityKind::Host, "host").unwrap();
    let [ca, cert, key] = ["ca.pem", "host.pem", "host.key"].map(|name| dir.path().join(name));
    let credentials = Credentials::load(&TlsFiles { ca, cert, key }, "test").unwrap();
    (credentials.rustls_client(), credentials.rustls_server())
});

fn server_name() -> ServerName<'static> {
    host_dns("host").try_into().unwrap()
}

/// Completes the handshake between `conn` and a `TlsStream`.
fn connected<C, Side>(mut conn: C, handshake: Handshake) -> (StreamOwned<C, TcpStream>, TlsStream)
where
    C: DerefMut<Target = ConnectionCommon<Side>>,
{
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let mut sock = TcpStream::connect(listener.local_addr().unwrap()).unwrap();
    let mut end = TlsStream::new(handshake, listener.accept().unwrap().0);
    sock.set_nodelay(true).unwrap();
    end.tcp.set_nodelay(true).unwrap();
    let end = thread::spawn(move || {
        while end.is_handshaking() {
            end.handshake_step().unwrap();
        }
        end
    });
    while conn.is_handshaking() || conn.wants_write() {
        conn.complete_io(&mut sock).unwrap();
    }
    (StreamOwned { conn, sock }, end.join().unwrap())
}

/// A rustls client and the target's end.
fn pair() -> (StreamOwned<ClientConnection, TcpStream>, TlsStream) {
    let client = ClientConnection::new(CONFIGS.0.clone(), server_name()).unwrap();
    connected(client, Handshake::server(&CONFIGS.1).unwrap())
}

/// A rustls server, which sends session tickets and has only `suite`, and the source's end.
fn source_pair(suite: SupportedCipherSuite) -> (StreamOwned<ServerConnection, TcpStream>, TlsStream) {
    let mut provider = default_provider();
    provider.cipher_suites = vec![suite];
    let config = ServerConfig::builder_with_provider(Arc::new(provider))
        .with_safe_default_protocol_versions()
        .unwrap()
        .with_no_client_auth()
        .with_cert_resolver(CONFIGS.1.cert_resolver.clone());
    let server = ServerConnection::new(Arc::new(config)).unwrap();
    connected(
        server,
        Handshake::client(CONFIGS.0.clone(), server_name()).unwrap(),
    )
}

fn limit_records_per_key(end: &mut TlsStream, limit: u64) {
    let Phase::Established(records) = &mut end.phase else {
        panic!("the handshake is not complete");
    };
    records.limit_records_per_key(limit);
}

fn pattern(length: usize) -> Vec<u8> {
    (0..length).map(|at| (at * 7 / 3) as u8).collect()
}

#[test]
fn data_arrives_in_order_across_key_updates() {
    let (mut client, mut end) = pair();
    let sent = pattern(3 << 20);
    let content = sent.clone();
    let sender = thread::spawn(move || {
        for (number, piece) in content.chunks(70_001).enumerate() {
            client.write_all(piece).unwrap();
            if number % 5 == 3 {
                client.conn.refresh_traffic_keys().unwrap();
            }
        }
        client.flush().unwrap();
        let mut answer = [0; 6];
        client.read_exact(&mut answer).unwrap();
        client.conn.send_close_notify();
        client.flush().unwrap();
        answer
    });
    let mut got = vec![0; sent.len()];
    let (mut filled, mut size) = (0, 1);
    while filled < got.len() {
        let until = got.len().min(filled + size);
        filled += end.read(&mut got[filled..until]).unwrap();
        size = size * 3 % 300_007;
    }
    assert!(got == sent, "something was lost or changed");
    end.write_all(b"answer").unwrap();
    end.flush().unwrap();
    assert_eq!(&sender.join().unwrap(), b"answer");
    for _ in 0..2 {
        assert_eq!(end.read(&mut [0; 9]).unwrap(), 0, "and it stays closed");
    }
}

#[test]
fn a_corrupted_byte_is_an_error_and_its_record_is_not_delivered() {
    let (mut client, mut end) = pair();
    let mut record = Vec::new();
    client.conn.writer().write_all(&pattern(1000)).unwrap();
    client.conn.write_tls(&mut record).unwrap();
    record[500] ^= 1;
    client.sock.write_all(&record).unwrap();
    let mut out = [0; 2000];
    let error = end.read(&mut out).unwrap_err();
    assert_eq!(out, [0; 2000]);
    assert_eq!(error.kind(), ErrorKind::InvalidData);
    assert_eq!(end.read(&mut [0; 9]).unwrap_err().kind(), ErrorKind::BrokenPipe);
    assert_eq!(end.write(b"why").unwrap_err().kind(), ErrorKind::BrokenPipe);
    let told = client.read(&mut [0; 10]).unwrap_err();
    assert!(told.to_string().contains("alert"), "{told}");
}

#[test]
fn the_send_key_is_updated_before_its_record_limit() {
    let (mut client, mut end) = pair();
    limit_records_per_key(&mut end, 3);
    (0..10).for_each(|byte| end.write_all(&[byte]).unwrap());
    end.flush().unwrap();
    drop(end);
    let mut wire = Vec::new();
    client.sock.read_to_end(&mut wire).unwrap();
    // A record has 22 bytes more than its content, and a key update has 5 bytes.
    assert_eq!(wire.len(), 10 * 23 + 3 * 27);
    client.conn.read_tls(&mut &wire[..]).unwrap();
    client.conn.process_new_packets().unwrap();
    let mut got = [0; 10];
    client.conn.reader().read_exact(&mut got).unwrap();
    assert_eq!(got, [0, 1, 2, 3, 4, 5, 6, 7, 8, 9]);
}

#[test]
fn corrupted_and_replayed_records_are_rejected() {
    // Corrupt each byte of a 23-byte record in turn; the last case tests a replay of the record.
    for changed in 0..=23 {
        let (mut client, mut end) = pair();
        let mut wire = Vec::new();
        client.conn.writer().write_all(&[7]).unwrap();
        client.conn.write_tls(&mut wire).unwrap();
        wire.extend_from_within(..);
        if changed < 23 {
            wire[changed] ^= 1 << (changed % 8);
        }
        client.sock.write_all(&wire).unwrap();
        client.sock.shutdown(std::net::Shutdown::Write).unwrap();
        if changed == 23 {
            assert_eq!(end.read(&mut [0]).unwrap(), 1);
        }
        assert!(end.read(&mut [0]).is_err(), "byte {changed}");
    }
}

#[test]
fn receiver_rejects_too_many_consecutive_key_updates() {
    let (mut client, mut end) = pair();
    for _ in 0..40 {
        client.conn.refresh_traffic_keys().unwrap();
    }
    client.write_all(&[7]).unwrap();
    assert_eq!(end.read(&mut [0]).unwrap_err().kind(), ErrorKind::InvalidData);
}

#[test]
fn a_socket_that_ends_without_close_notify_is_an_error() {
    let (client, mut end) = pair();
    drop(client.sock);
    let error = end.read(&mut [0; 10]).unwrap_err();
    assert_eq!(error.kind(), ErrorKind::UnexpectedEof);
}

#[test]
fn a_record_that_fits_is_decrypted_straight_into_the_buffer() {
    let (mut client, mut end) = pair();
    client.write_all(&[7; 100]).unwrap();
    assert_eq!(end.read(&mut [0; 101]).unwrap(), 100);
    assert!(!end.spill.contains(&7));
}

#[test]
fn writes_to_a_full_socket_neither_lose_nor_repeat_data() {
    let (mut server, mut end) = source_pair(SUITES[0]);
    setsockopt(&end.tcp, sockopt::SndBuf, &(64 << 10)).unwrap();
    end.tcp.set_nonblocking(true).unwrap();
    let (content, mut sent) = (pattern(2 * OUTPUT_BYTES), Vec::new());
    while let Ok(count) = end.write(&content) {
        assert!(count <= OUTPUT_BYTES);
        sent.extend_from_slice(&content[..count]);
    }
    end.tcp.set_nonblocking(false).unwrap();
    sent.extend_from_slice(b"end");
    let sender = thread::spawn(move || end.write_all(b"end").and_then(|()| end.flush()).map(|()| end));
    let mut got = vec![0; sent.len()];
    server.read_exact(&mut got).unwrap();
    assert!(got == sent, "something was lost or changed");
    sender.join().unwrap().unwrap();
}

#[test]
#[allow(unsafe_code, reason = "lends changing memory, as the VMM does")]
fn memory_that_changes_during_encryption_gives_valid_records() {
    static PAGE: [AtomicU8; 4096] = [const { AtomicU8::new(0) }; 4096];
    static DONE: AtomicBool = AtomicBool::new(false);
    let guest = thread::spawn(|| {
        for byte in PAGE
            .iter()
            .cycle()
            .step_by(61)
            .take_while(|_| !DONE.load(Ordering::Relaxed))
        {
            byte.fetch_add(1, Ordering::Relaxed);
        }
    });
    // SAFETY: the memory is static, any bytes are valid, and only the cipher's foreign code reads them.
    let page = unsafe { std::slice::from_raw_parts(PAGE.as_ptr().cast::<u8>(), PAGE.len()) };
    let received = SUITES.into_iter().try_for_each(|suite| {
        let (mut server, mut end) = source_pair(suite);
        (0..500).try_for_each(|_| {
            end.write_all(page)?;
            end.flush()?;
            server.read_exact(&mut [0; 4096])
        })
    });
    DONE.store(true, Ordering::Relaxed);
    guest.join().unwrap();
    received.unwrap();
}

/// Sizes that are tiny, close to a full record, or anything up to several records.
fn sizes() -> impl Strategy<Value = Vec<usize>> {
    let full = CONTENT_BYTES_MAX;
    vec(prop_oneof![0..4_usize, full - 1..full + 3, 0..3 * full], 1..8)
}

proptest! {
    #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::with_cases(32) })]

    #[test]
    fn an_echo_is_unchanged_for_any_cipher_splits_and_key_lifetime(
        suite in prop::sample::select(&SUITES[..]),
        (writes, reads) in (sizes(), sizes()),
        records_per_key in 1..9_u64,
    ) {
        let (mut server, mut end) = source_pair(suite);
        limit_records_per_key(&mut end, records_per_key);
        let parts = Vec::from_iter(writes.into_iter().map(pattern));
        let sent = parts.concat();
        let mut echo = vec![0; sent.len()];
        let server = thread::spawn(move || {
            server.read_exact(&mut echo).unwrap();
            server.conn.refresh_traffic_keys().unwrap();
            server.write_all(&echo).unwrap();
            server.flush().unwrap();
            server
        });
        let mut slices = Vec::from_iter(parts.iter().map(|part| IoSlice::new(part)));
        let mut rest = &mut slices[..];
        while !rest.is_empty() {
            let count = end.write_vectored(rest).unwrap();
            IoSlice::advance_slices(&mut rest, count);
        }
        let mut got = Vec::new();
        for size in reads.into_iter().chain([sent.len()]) {
            let mut out = vec![0; size.min(sent.len() - got.len())];
            end.read_exact(&mut out).unwrap();
            got.extend(out);
        }
        prop_assert!(got == sent);
        server.join().unwrap();
    }
}
