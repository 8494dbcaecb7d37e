//! Writes the managed Ceph's client configuration and keyring to the data folder.
//!
//! The files are never deleted. Running disks still need them if a restored cluster has forgotten its Ceph.

use std::fs::{self, File};
use std::io;
use std::net::IpAddr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use drover_proto::Code;
use drover_proto::ceph::{
    CLIENT_CONF, CLIENT_KEYRING, CLIENT_USER, conf_text, is_key, is_uuid, keyring_text, managed_pool,
};
use drover_proto::v1::{CephClient, CephPool, HostDesired};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::host::background::{WRITE_RETRY_INTERVAL, in_place};
use crate::util::error_logger::ErrorLogger;
use crate::util::files::{create_private_folder, path_error};

const TIMERS: &str = include_str!("../../../deploy/ceph/timers.conf");

/// Paths in the data folder, each with its content.
type Files = Vec<(PathBuf, String)>;

/// All Ceph pools of the desired state, including the managed one.
pub(crate) fn all_pools(desired: &HostDesired, data_dir: &Path) -> Vec<CephPool> {
    let client = desired.ceph.as_ref().filter(|client| !client.pool.is_empty());
    let mut pools = desired.all_ceph_pools();
    pools.extend(client.map(|client| managed_pool(&client.pool, data_dir)));
    pools
}

/// The files that wait to be written.
#[derive(Clone, Default)]
pub(crate) struct ClientFiles {
    pending: watch::Sender<Files>,
}

impl ClientFiles {
    /// Queues the files of `client`. Without a key or a pool, the keyring stays as it is.
    pub(crate) fn set(&self, client: &CephClient) {
        match render(client) {
            Some(files) => drop(self.pending.send_replace(files)),
            None => tracing::warn!(?client, "ignoring malformed settings for Ceph"),
        }
    }

    /// Waits until the queued files are written, at most for `limit`.
    pub(crate) async fn wait_until_written(&self, limit: Duration) {
        let mut pending = self.pending.subscribe();
        // After a timeout, the caller uses the older files or reports that there are none.
        let _ = timeout(limit, pending.wait_for(Vec::is_empty)).await;
    }

    /// Writes queued files forever. The caller must have locked the data folder.
    pub(crate) async fn keep_written(self, data_dir: PathBuf) {
        let mut pending = self.pending.subscribe();
        let mut errors = ErrorLogger::new("Ceph's client files");
        while pending.wait_for(|files| !files.is_empty()).await.is_ok() {
            let files = pending.borrow().clone();
            let outcome = files.iter().try_for_each(|(name, content)| {
                let path = data_dir.join(name);
                in_place(|| update(&data_dir, &path, content)).map_err(path_error(Code::Internal, &path))
            });
            errors.log(outcome.as_ref().copied());
            if outcome.is_err() {
                sleep(WRITE_RETRY_INTERVAL).await;
                continue;
            }
            self.pending
                .send_modify(|newest| newest.retain(|file| !files.contains(file)));
        }
    }
}

/// `None` if a value is malformed, and so could add lines to a file.
fn render(client: &CephClient) -> Option<Files> {
    let monitors: Vec<IpAddr> = client.monitors.iter().filter_map(|ip| ip.parse().ok()).collect();
    let has_keyring = !client.pool.is_empty() && !client.key.is_empty();
    if !is_uuid(&client.fsid) || monitors.is_empty() || (has_keyring && !is_key(&client.key)) {
        return None;
    }
    let mut files = vec![(
        PathBuf::from(CLIENT_CONF),
        conf_text(&client.fsid, &monitors) + TIMERS,
    )];
    if has_keyring {
        let keyring = keyring_text(&format!("client.{CLIENT_USER}"), &client.key);
        files.push((PathBuf::from(CLIENT_KEYRING), keyring));
    }
    Some(files)
}

/// Replaces a file durably, unless it has this content.
fn update(data_dir: &Path, path: &Path, content: &str) -> io::Result<()> {
    if fs::read(path).is_ok_and(|stored| stored == content.as_bytes()) {
        return Ok(());
    }
    let folder = path.parent().unwrap_or(data_dir);
    create_private_folder(folder)?;
    drover_pki::write_file(path, 0o600, content)
        .map_err(|error| io::Error::other(format!("{:#}", anyhow::Error::new(error))))?;
    File::open(folder)?.sync_all()?;
    File::open(data_dir)?.sync_all()
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::MetadataExt;

    use super::*;

    const LIMIT: Duration = Duration::from_secs(5);

    fn client(change: fn(&mut CephClient)) -> CephClient {
        let mut client = CephClient {
            fsid: "d407e400-0000-4000-8000-000000000001".to_owned(),
            monitors: vec!["192.0.2.1".to_owned()],
            key: "A".repeat(40),
            pool: "default".to_owned(),
        };
        change(&mut client);
        client
    }

    fn start(data_dir: &Path) -> ClientFiles {
        let files = ClientFiles::default();
        tokio::spawn(files.clone().keep_written(data_dir.to_owned()));
        files
    }

    async fn write(files: &ClientFiles, change: fn(&mut CephClient)) {
        files.set(&client(change));
        files.wait_until_written(LIMIT).await;
    }

    #[tokio::test(start_paused = true)]
    async fn the_keyring_is_written_with_the_pool_and_kept_without_a_key() {
        let folder = tempfile::tempdir().unwrap();
        let files = start(folder.path());
        let [conf, keyring] = [CLIENT_CONF, CLIENT_KEYRING].map(|name| folder.path().join(name));
        write(&files, |client| client.pool.clear()).await;
        let text = fs::read_to_string(&conf).unwrap();
        assert!(text.contains("mon_host = [v2:192.0.2.1:3300]\n") && text.ends_with(TIMERS));
        assert!(!keyring.exists());

        let first_conf = File::open(&conf).unwrap();
        write(&files, |_| {}).await;
        write(&files, |client| client.key.clear()).await;
        let expected = format!("[client.drover]\nkey = {}\n", "A".repeat(40));
        assert_eq!(fs::read_to_string(&keyring).unwrap(), expected);
        assert_eq!(keyring.metadata().unwrap().mode() & 0o777, 0o600);
        assert_eq!(
            first_conf.metadata().unwrap().ino(),
            conf.metadata().unwrap().ino()
        );
    }

    #[tokio::test(start_paused = true)]
    async fn a_failed_write_is_repeated_with_the_newest_content() {
        let folder = tempfile::tempdir().unwrap();
        let data_dir = folder.path().join("missing");
        let files = start(&data_dir);
        write(&files, |_| {}).await;
        write(&files, |client| client.monitors.push("192.0.2.2".to_owned())).await;
        fs::create_dir(&data_dir).unwrap();
        files.wait_until_written(LIMIT).await;
        let text = fs::read_to_string(data_dir.join(CLIENT_CONF)).unwrap();
        assert!(text.contains("192.0.2.2"), "{text}");
    }

    #[test]
    fn values_cannot_add_lines_to_the_files() {
        assert_eq!(render(&client(|client| client.fsid.push('\n'))), None);
        assert_eq!(render(&client(|client| client.key.push('\n'))), None);
        assert_eq!(render(&client(|client| client.monitors[0].push('\n'))), None);
    }

    #[test]
    fn the_managed_pool_is_listed_once_it_exists() {
        let pools = |client: CephClient| {
            let desired = HostDesired {
                ceph: Some(client),
                ..HostDesired::default()
            };
            all_pools(&desired, Path::new("/data"))
        };
        assert!(pools(client(|client| client.pool.clear())).is_empty());
        assert_eq!(pools(client(|_| {}))[0].keyring, "/data/ceph/keyring");
    }
}
