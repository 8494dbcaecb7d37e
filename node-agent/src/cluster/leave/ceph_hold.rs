//! Delays the shutdown of a storage host that has no leader to ask. Guests of other hosts may need Ceph to shut down.

use std::path::Path;
use std::time::Duration;

use drover_rbd::{Key, Monitors};

use crate::ceph::client_files::all_pools;
use crate::cluster::runs::load_desired;
use crate::host::background::within;

/// Time limit of one probe, which reads the data folder and may try several pools.
const PROBE_TIMEOUT: Duration = Duration::from_secs(20);
/// Number of unanswered probes in a row after which Ceph has stopped. Together they outlast an election of its monitors.
const SILENT_PROBES_MAX: u32 = 3;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Probe {
    /// No pool depends on this host.
    NoDaemons,
    Answered,
    Silent,
}

#[derive(Default)]
pub(super) struct CephHold {
    is_holding: bool,
    silent_probes: u32,
}

impl CephHold {
    /// Probes Ceph once, and returns whether the machine should stay up.
    pub(super) async fn should_stay(&mut self, data_dir: &Path) -> bool {
        let data_dir = data_dir.to_owned();
        let found = within(PROBE_TIMEOUT, move || probe(&data_dir)).await;
        self.note(found.unwrap_or(Probe::Silent))
    }

    /// The last result of [`Self::should_stay`].
    pub(super) fn is_holding(&self) -> bool {
        self.is_holding
    }

    fn note(&mut self, found: Probe) -> bool {
        self.silent_probes = match found {
            Probe::Silent => self.silent_probes + 1,
            Probe::NoDaemons | Probe::Answered => 0,
        };
        let stays = found != Probe::NoDaemons && self.silent_probes < SILENT_PROBES_MAX;
        if stays && !self.is_holding {
            tracing::info!("keeping this machine up: guests of other hosts may need its Ceph daemons");
        }
        self.is_holding = stays;
        stays
    }
}

fn probe(data_dir: &Path) -> Probe {
    let desired = load_desired(data_dir);
    if !desired.runs_ceph {
        return Probe::NoDaemons;
    }
    // Monitors let a client log in only while they have a quorum.
    for pool in all_pools(&desired, data_dir) {
        if Monitors::connect(&pool.conf, &pool.user, Key::File(&pool.keyring), PROBE_TIMEOUT).is_ok() {
            return Probe::Answered;
        }
    }
    Probe::Silent
}

#[cfg(test)]
mod tests {
    use drover_proto::data_folder::DESIRED_FILE;
    use drover_proto::v1::HostDesired;
    use prost::Message;

    use super::Probe::{Answered, Silent};
    use super::*;

    #[test]
    fn only_lasting_silence_ends_the_hold() {
        let mut hold = CephHold::default();
        let stays = [Silent, Silent, Answered, Silent, Silent, Silent].map(|found| hold.note(found));
        assert_eq!(stays, [true, true, true, true, true, false]);
    }

    #[test]
    fn only_a_storage_host_is_held() {
        let folder = tempfile::tempdir().unwrap();
        for runs_ceph in [false, true] {
            let desired = HostDesired {
                runs_ceph,
                ..HostDesired::default()
            };
            std::fs::write(folder.path().join(DESIRED_FILE), desired.encode_to_vec()).unwrap();
            assert_eq!(CephHold::default().note(probe(folder.path())), runs_ceph);
        }
    }
}
