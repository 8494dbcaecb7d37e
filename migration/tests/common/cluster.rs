//! Test fixture: two hosts with certificates of one cluster that migrate a fake VM over TCP, and default parameters.

use std::io::{self, Read, Write};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::atomic::{AtomicBool, Ordering};
use std::thread;
use std::time::{Duration, Instant};

use drover_migration::source::{self, ConnectionKind, Outcome};
use drover_migration::target::{self, Received, StreamAuth};
use drover_migration::transport::{HostStream, IDLE_TIMEOUT, Listener, Stream, connect, connect_plain};
use drover_migration::{Control, bandwidth};
use drover_pki::{ClusterCa, Credentials, IdentityKind, host_dns};
use drover_proto::ApiError;
use drover_proto::v1::{Compression, MigrationOptions};

use super::{FakeVm, Rng};

/// Default VM size, in pages.
pub const PAGES: u64 = 4096;
/// A blackout limit that every guest here meets, however slow the machine is.
pub const ANY_DOWNTIME_MS: u32 = 60_000;
/// Time after which a target that its source has abandoned is cancelled.
const ABANDONED_TIMEOUT: Duration = Duration::from_secs(8);

pub fn source_params(streams: u32, plaintext: bool) -> source::Params {
    source::Params {
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        source_epoch: 1,
        target_epoch: 2,
        options: MigrationOptions {
            max_downtime_ms: ANY_DOWNTIME_MS,
            streams,
            plaintext,
            compression: Compression::Off.into(),
            ..MigrationOptions::default()
        },
        device_model: 1,
        cpu_profile: "baseline".into(),
        cpu_vendor: "GenuineIntel".into(),
        tracker: "bitmap",
        local: false,
        idle_timeout: IDLE_TIMEOUT,
    }
}

pub fn target_params(plaintext: bool) -> target::Params {
    target::Params {
        migration: "m1".into(),
        vm: "vm1".into(),
        from_host: "host1".into(),
        epoch: 2,
        device_model: 1,
        cpu_profile: "baseline".into(),
        cpu_vendor: "GenuineIntel".into(),
        plaintext,
        local: false,
        idle_timeout: IDLE_TIMEOUT,
    }
}

pub fn quiet() -> Control {
    Control::new(|_| {})
}

/// A VM of which every fourth page is zero.
pub fn filled_vm() -> FakeVm {
    filled_vm_of(PAGES)
}

/// Like [`filled_vm`], with `pages` pages.
pub fn filled_vm_of(pages: u64) -> FakeVm {
    let (vm, mut rng) = (FakeVm::new(pages), Rng(11));
    for page in (0..usize::try_from(pages).unwrap()).filter(|page| page % 4 != 0) {
        vm.guest_writes(page, rng.byte());
    }
    vm
}

/// Runs `move_it` while the guest writes to a small part of its memory.
pub fn with_guest<T>(vm: &FakeVm, move_it: impl FnOnce() -> T) -> T {
    if !vm.lock().pokes_at_fetch.is_empty() {
        return move_it();
    }
    let over = AtomicBool::new(false);
    let [first, count, poked] =
        [1000, 100, 200].map(|of_usual| of_usual * vm.pages() / usize::try_from(PAGES).unwrap());
    thread::scope(|scope| {
        scope.spawn(|| {
            let mut rng = Rng(3);
            while !over.load(Ordering::Relaxed) {
                if !vm.guest_writes(first + rng.below(count), rng.byte()) {
                    return;
                }
                // Avoid the zero pages (every fourth page).
                vm.guest_pokes(1 + 4 * rng.below(poked), rng.below(64), rng.byte());
                thread::yield_now();
            }
        });
        let moved = move_it();
        over.store(true, Ordering::Relaxed);
        moved
    })
}

pub fn assert_moved(source_vm: &FakeVm, target_vm: &FakeVm) {
    let (source, target) = (source_vm.lock(), target_vm.lock());
    assert!(source.paused && source.pauses == 1);
    assert!(source.memory == target.memory, "memory differs");
    assert_eq!(target.restored.as_deref(), Some(&b"registers and devices"[..]));
}

/// A connection whose writes take at least as long as on a link of `bytes_per_s`.
struct Paced {
    stream: HostStream,
    bytes_per_s: Option<u64>,
}

impl Paced {
    fn pace(&self, bytes: usize) {
        if let Some(rate) = self.bytes_per_s {
            thread::sleep(bandwidth::time(bytes as u64, rate));
        }
    }
}

impl Read for Paced {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        self.stream.read(out)
    }
}

impl Write for Paced {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.stream.write(bytes).inspect(|count| self.pace(*count))
    }

    fn write_vectored(&mut self, parts: &[io::IoSlice<'_>]) -> io::Result<usize> {
        self.stream
            .write_vectored(parts)
            .inspect(|count| self.pace(*count))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.stream.flush()
    }
}

impl Stream for Paced {
    fn set_poll_interval(&self, slice: Duration) -> io::Result<()> {
        self.stream.set_poll_interval(slice)
    }

    fn has_integrity(&self) -> bool {
        self.stream.has_integrity()
    }

    fn unacknowledged(&self) -> Option<u64> {
        self.stream.unacknowledged()
    }

    fn unanswered_for(&self) -> Option<Duration> {
        self.stream.unanswered_for()
    }
}

/// Certificates of one cluster.
pub struct Cluster {
    pub host1: Credentials,
    pub host2: Credentials,
    /// Highest speed of each connection of the source; `None`: no limit.
    pub bytes_per_s: Option<u64>,
}

impl Cluster {
    pub fn new() -> Self {
        drover_pki::install_provider();
        let (ca, dir) = (ClusterCa::create("test").unwrap(), tempfile::tempdir().unwrap());
        let host = |name| {
            let files = ca.issue_to(dir.path(), IdentityKind::Host, name).unwrap();
            Credentials::load(&files, "test").unwrap()
        };
        Self {
            host1: host("host1"),
            host2: host("host2"),
            bytes_per_s: None,
        }
    }

    /// Migrates the VM from host1 to host2. Calls `before_pages` before each page stream connects.
    pub fn migrate(
        &self,
        vms: (&FakeVm, &FakeVm),
        params: &source::Params,
        target_params: &target::Params,
        before_pages: impl Fn(SocketAddr) + Sync,
    ) -> (Outcome, Result<Received, ApiError>) {
        self.migrate_by(vms, params, target_params, &quiet(), |way, addr| {
            if way != ConnectionKind::Control {
                before_pages(addr);
            }
            addr
        })
    }

    /// Like [`Self::migrate`], but each connection uses the address that `route` returns.
    pub fn migrate_by(
        &self,
        vms: (&FakeVm, &FakeVm),
        params: &source::Params,
        target_params: &target::Params,
        source_control: &Control,
        route: impl FnMut(ConnectionKind, SocketAddr) -> SocketAddr + Send,
    ) -> (Outcome, Result<Received, ApiError>) {
        let listener = Listener::bind(IpAddr::V4(Ipv4Addr::LOCALHOST)).unwrap();
        let addr = listener.addr().unwrap();
        let target_control = quiet();
        let tls = self.host2.rustls_server();
        let route = std::sync::Mutex::new(route);
        let dial = |way| {
            let addr = route.lock().unwrap()(way, addr);
            let stream = match way {
                ConnectionKind::Pages { plaintext: true } => connect_plain(addr),
                _ => connect(
                    addr,
                    &host_dns("host2"),
                    self.host1.rustls_client(),
                    source_control,
                ),
            }?;
            Ok(Paced {
                stream,
                bytes_per_s: self.bytes_per_s,
            })
        };
        thread::scope(|scope| {
            let target = scope.spawn(|| {
                let stream = listener.accept(&tls, |_| Ok(()), &target_control)?;
                let admit = |auth: &StreamAuth, control: &Control| {
                    listener.accept_streams(&tls, |_| Ok(()), auth, control)
                };
                target::run(vms.1, stream, admit, target_params, &target_control)
            });
            let outcome = with_guest(vms.0, || source::run(vms.0, dial, params, source_control));
            let ended = Instant::now();
            while !target.is_finished() && ended.elapsed() < ABANDONED_TIMEOUT {
                thread::sleep(Duration::from_millis(2));
            }
            target_control.cancel();
            (outcome, target.join().unwrap())
        })
    }
}
