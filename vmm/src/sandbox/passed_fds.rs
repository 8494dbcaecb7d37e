//! Descriptors that the agent has passed, until they are used: this process opens and connects nothing itself.
//!
//! The agent, also after a restart, connects to a socket in the VMM's folder and sends descriptors with their purpose
//! ([`drover_proto::fd_passing`]). They are kept by kind and name until they are needed. The kernel reports the
//! sender: only the user who started this VMM, and root, are accepted. The user of a descriptor checks whether it is
//! the right kind of file.
//!
//! A repeated name replaces the earlier descriptors, except that a migration's sockets come in two messages.
//! For migrations only the sockets of the latest are kept, and for
//! snapshots and backups only the files of the latest. Everything is limited, so an agent that sends too much is refused
//! and uses no more descriptors.

use std::collections::{BTreeMap, VecDeque};
use std::io::Write;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::net::{UnixListener, UnixStream};
use std::path::Path;
use std::sync::{Condvar, Mutex, MutexGuard};
use std::time::Duration;

use drover_migration::handshake::STREAMS_MAX;
use drover_migration::transport::receive_descriptors;
use drover_proto::fd_passing::{ACCEPTED, COUNT_MAX, Kind, MESSAGE_BYTES_MAX, decode};
use nix::poll::{PollFd, PollFlags, PollTimeout, poll};
use nix::sys::socket::getsockopt;
use nix::sys::socket::sockopt::PeerCredentials;
use tracing::{debug, error, warn};

use super::Thread;

/// Most names with descriptors: each disk of a VM, and those of a migration and a snapshot.
const NAMES_MAX: usize = 64;
/// Most descriptors of `/dev/net/tun` that lie ready.
const TUNS_MAX: usize = 64;
/// Most sockets of a migration: for its page streams, its control channel and its disks.
const SOCKETS_MAX: usize = STREAMS_MAX as usize + 2;
/// Time limit for the agent's message, which it sends immediately; its host may be slow.
const MESSAGE_TIMEOUT_MS: u16 = 10_000;
/// Delay after a failure to accept, which may repeat.
const ACCEPT_RETRY_INTERVAL: Duration = Duration::from_millis(100);

type Table = BTreeMap<(Kind, String), VecDeque<OwnedFd>>;

/// The passed descriptors that were not used yet.
#[derive(Debug)]
pub struct PassedFds {
    owner: u32,
    table: Mutex<Table>,
    /// Something came.
    added: Condvar,
}

impl PassedFds {
    /// Empty; `owner`: the user who started this VMM.
    pub fn new(owner: u32) -> Self {
        Self {
            owner,
            table: Mutex::default(),
            added: Condvar::new(),
        }
    }

    /// The user who started this VMM.
    pub fn owner(&self) -> u32 {
        self.owner
    }

    fn table(&self) -> MutexGuard<'_, Table> {
        self.table
            .lock()
            .expect("no holder of the descriptors' lock panics")
    }

    /// Keeps `descriptors`.
    pub fn add(&self, kind: Kind, name: &str, descriptors: Vec<OwnedFd>) {
        // Closed without the lock.
        let refused = self.insert(kind, name, descriptors);
        if let Err((why, _closed)) = refused {
            warn!(?kind, name, "passed descriptors were closed: {why}");
        }
    }

    fn insert(
        &self,
        kind: Kind,
        name: &str,
        descriptors: Vec<OwnedFd>,
    ) -> Result<(), (&'static str, Vec<OwnedFd>)> {
        let mut table = self.table();
        if matches!(kind, Kind::Tcp | Kind::Tls | Kind::Backup) {
            table.retain(|(other, of), _| *other != kind || of == name);
        }
        if kind == Kind::Snapshot {
            let folder = Path::new(name).parent();
            table.retain(|(other, of), _| *other != kind || Path::new(of).parent() == folder);
        }
        let key = (kind, name.to_owned());
        if table.len() >= NAMES_MAX && !table.contains_key(&key) {
            return Err(("the limit of unused descriptors is reached", descriptors));
        }
        let entry = table.entry(key).or_default();
        match kind {
            Kind::Tun => {}
            Kind::Tcp => entry.truncate(SOCKETS_MAX.saturating_sub(descriptors.len())),
            _ => entry.clear(),
        }
        entry.extend(descriptors);
        entry.truncate(TUNS_MAX);
        self.added.notify_all();
        Ok(())
    }

    /// One descriptor of this name, which is the caller's from now on.
    pub fn take(&self, kind: Kind, name: &str) -> Option<OwnedFd> {
        let mut table = self.table();
        let key = (kind, name.to_owned());
        let entry = table.get_mut(&key)?;
        let taken = entry.pop_front();
        if entry.is_empty() {
            table.remove(&key);
        }
        taken
    }

    /// Number of unused descriptors of this name.
    pub fn count(&self, kind: Kind, name: &str) -> usize {
        self.table()
            .get(&(kind, name.to_owned()))
            .map_or(0, VecDeque::len)
    }

    /// All descriptors of this name in their order, which are the caller's from now on.
    pub fn take_all(&self, kind: Kind, name: &str) -> Vec<OwnedFd> {
        let entry = self.table().remove(&(kind, name.to_owned()));
        entry.map(Vec::from).unwrap_or_default()
    }

    /// Waits until a descriptor is passed, at most for this time.
    pub fn wait(&self, most: Duration) {
        let waited = self.added.wait_timeout(self.table(), most);
        drop(waited.expect("no holder of the descriptors' lock panics"));
    }

    /// The files of a snapshot in `folder`, by their paths, which are the caller's from now on. Of other snapshots' nothing stays here.
    pub fn take_snapshot(&self, folder: &Path) -> Vec<(String, OwnedFd)> {
        let mut table = self.table();
        let is_one = |((kind, _), _): &((Kind, String), _)| *kind == Kind::Snapshot;
        let (all, rest): (Table, Table) = std::mem::take(&mut *table).into_iter().partition(is_one);
        *table = rest;
        drop(table);
        let of_folder = all
            .into_iter()
            .filter(|((_, path), _)| Path::new(path).parent() == Some(folder));
        of_folder
            .filter_map(|((_, path), mut files)| Some((path, files.pop_front()?)))
            .collect()
    }

    /// Closes the sockets and files of a migration.
    pub fn remove_migration(&self, migration: &str) {
        self.table()
            .retain(|(kind, name), _| !matches!(kind, Kind::Tcp | Kind::Tls) || name != migration);
    }

    /// Copies of all descriptors of this name; they can be asked for again.
    pub fn all(&self, kind: Kind, name: &str) -> Option<Vec<OwnedFd>> {
        let table = self.table();
        let entry = table.get(&(kind, name.to_owned()))?;
        entry.iter().map(|fd| fd.try_clone().ok()).collect()
    }

    /// Takes what callers hand in; the body of a thread that ends with the process.
    pub fn serve(&self, listener: &UnixListener) {
        super::apply_seccomp(Thread::FdReceiver);
        loop {
            match listener.accept() {
                Ok((caller, _)) => self.handle_connection(&caller),
                Err(error) => {
                    error!(%error, "cannot receive descriptors from the agent");
                    std::thread::sleep(ACCEPT_RETRY_INTERVAL);
                }
            }
        }
    }

    fn handle_connection(&self, mut caller: &UnixStream) {
        let answer = match self.receive(caller) {
            Ok(()) => ACCEPTED.to_vec(),
            Err(why) => {
                warn!("descriptors were refused: {why}");
                why.into_bytes()
            }
        };
        // Who hung up meanwhile asks again.
        let _ = caller.write_all(&answer);
    }

    fn receive(&self, caller: &UnixStream) -> Result<(), String> {
        let peer = getsockopt(caller, PeerCredentials).map_err(|error| error.to_string())?;
        if peer.uid() != self.owner && peer.uid() != 0 {
            return Err(format!("user {} is not the user of this VMM's agent", peer.uid()));
        }
        let mut fds = [PollFd::new(caller.as_fd(), PollFlags::POLLIN)];
        if poll(&mut fds, PollTimeout::from(MESSAGE_TIMEOUT_MS)) != Ok(1) {
            return Err("no message arrived in time".to_owned());
        }
        let mut message = vec![0; MESSAGE_BYTES_MAX + 1];
        let (length, descriptors) =
            receive_descriptors::<COUNT_MAX>(caller, &mut message).map_err(|error| error.to_string())?;
        let (kind, name) = decode(&message[..length])?;
        if descriptors.is_empty() {
            return Err(format!("the message for {name:?} contains no descriptor"));
        }
        debug!(?kind, name, count = descriptors.len(), "received descriptors");
        self.insert(kind, name, descriptors)
            .map_err(|(why, _closed)| why.to_owned())
    }
}

#[cfg(test)]
mod tests {
    use std::io::{IoSlice, Read};
    use std::os::fd::AsRawFd;
    use std::sync::Arc;

    use drover_proto::fd_passing::encode;
    use nix::sys::socket::{ControlMessage, MsgFlags, sendmsg};

    use super::*;

    fn descriptor() -> OwnedFd {
        tempfile::tempfile().unwrap().into()
    }

    fn passed_fds() -> PassedFds {
        PassedFds::new(nix::unistd::geteuid().as_raw())
    }

    #[test]
    fn a_descriptor_is_used_once_and_replaced_by_a_newer_one() {
        let passed_fds = passed_fds();
        let newer = descriptor();
        let newer_number = newer.as_raw_fd();
        passed_fds.add(Kind::File, "/a", vec![descriptor()]);
        passed_fds.add(Kind::File, "/a", vec![newer]);
        assert!(passed_fds.take(Kind::File, "/b").is_none());
        assert!(passed_fds.take(Kind::Tcp, "/a").is_none());
        assert_eq!(
            passed_fds.take(Kind::File, "/a").unwrap().as_raw_fd(),
            newer_number
        );
        assert!(passed_fds.take(Kind::File, "/a").is_none());
        assert!(passed_fds.table().is_empty());
    }

    #[test]
    fn only_the_latest_migrations_sockets_are_kept() {
        let passed_fds = passed_fds();
        passed_fds.add(Kind::Tcp, "m1", vec![descriptor(), descriptor()]);
        passed_fds.add(Kind::Tls, "m1", vec![descriptor(), descriptor(), descriptor()]);
        passed_fds.add(Kind::Tcp, "m2", vec![descriptor()]);
        assert!(passed_fds.take(Kind::Tcp, "m1").is_none());
        assert!(passed_fds.take(Kind::Tcp, "m2").is_some());
        assert_eq!(passed_fds.all(Kind::Tls, "m1").unwrap().len(), 3);
        assert_eq!(
            passed_fds.all(Kind::Tls, "m1").unwrap().len(),
            3,
            "they can be read again"
        );
        passed_fds.add(Kind::File, "m2", vec![descriptor()]);
        passed_fds.remove_migration("m2");
        assert_eq!(
            passed_fds.table().len(),
            2,
            "of another migration and another kind"
        );
        passed_fds.remove_migration("m1");
        assert!(passed_fds.all(Kind::Tls, "m1").is_none());
    }

    #[test]
    fn only_the_latest_snapshots_files_are_kept_until_they_are_taken() {
        let passed_fds = passed_fds();
        passed_fds.add(Kind::Snapshot, "/pool/s1/memory", vec![descriptor()]);
        for name in ["memory", "state"] {
            passed_fds.add(Kind::Snapshot, &format!("/pool/s2/{name}"), vec![descriptor()]);
        }
        passed_fds.add(Kind::File, "/pool/s2/vol", vec![descriptor()]);
        assert_eq!(passed_fds.table().len(), 3, "of the first one nothing is kept");
        let files = passed_fds.take_snapshot(Path::new("/pool/s2"));
        let paths: Vec<&str> = files.iter().map(|(path, _)| &path[..]).collect();
        assert_eq!(paths, ["/pool/s2/memory", "/pool/s2/state"]);
        passed_fds.add(Kind::Snapshot, "/pool/s3/memory", vec![descriptor()]);
        assert!(passed_fds.take_snapshot(Path::new("/pool/s2")).is_empty());
        assert_eq!(passed_fds.table().len(), 1, "only the disk's file lies here");
    }

    #[test]
    fn the_number_of_names_is_limited() {
        let passed_fds = passed_fds();
        for number in 0..NAMES_MAX {
            passed_fds.add(Kind::File, &number.to_string(), vec![descriptor()]);
        }
        passed_fds.add(Kind::File, "one more", vec![descriptor()]);
        assert!(passed_fds.take(Kind::File, "one more").is_none());
        passed_fds.add(Kind::File, "0", vec![descriptor()]);
        assert!(passed_fds.take(Kind::File, "0").is_some());
        for _ in 0..TUNS_MAX + 5 {
            passed_fds.add(Kind::Tun, "", vec![descriptor()]);
        }
        assert_eq!(passed_fds.all(Kind::Tun, "").unwrap().len(), TUNS_MAX);
    }

    #[test]
    fn the_sender_learns_whether_its_descriptors_were_accepted() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("descriptors.sock");
        let listener = UnixListener::bind(&path).unwrap();
        let passed_fds = Arc::new(passed_fds());
        let serving = passed_fds.clone();
        std::thread::spawn(move || serving.serve(&listener));
        let say = |message: &[u8], count: usize| {
            let mut stream = UnixStream::connect(&path).unwrap();
            let files: Vec<_> = (0..count).map(|_| descriptor()).collect();
            let raw: Vec<_> = files.iter().map(AsRawFd::as_raw_fd).collect();
            let rights = [ControlMessage::ScmRights(&raw)];
            let rights = if count == 0 { &[][..] } else { &rights[..] };
            sendmsg::<()>(
                stream.as_raw_fd(),
                &[IoSlice::new(message)],
                rights,
                MsgFlags::empty(),
                None,
            )
            .unwrap();
            let mut answer = String::new();
            stream.read_to_string(&mut answer).unwrap();
            answer
        };
        assert_eq!(say(&encode(Kind::File, "/pool/a"), 1), "ok");
        assert_eq!(say(&encode(Kind::Tcp, "m1"), COUNT_MAX), "ok");
        assert!(say(&encode(Kind::File, "/pool/b"), 0).contains("no descriptor"));
        assert!(say(b"hello there", 1).contains("no message"));
        assert!(passed_fds.take(Kind::File, "/pool/a").is_some());
        assert!(passed_fds.take(Kind::File, "/pool/b").is_none());
    }

    #[test]
    fn sockets_of_a_migration_add_up_to_a_limit() {
        let passed_fds = passed_fds();
        for expected in [17, 34, 34] {
            passed_fds.add(Kind::Tcp, "m1", (0..COUNT_MAX).map(|_| descriptor()).collect());
            assert_eq!(passed_fds.count(Kind::Tcp, "m1"), expected);
        }
    }
}
