//! Silences keep problems from being sent.
//!
//! An expired silence has no effect and is not listed, so no task has to remove it. The next command about silences drops it.

use drover_proto::v1::{Host, Problem, Silence};

use crate::state::State;
use crate::storage::local_pools::named_pools;

pub(crate) fn key_of(silence: &Silence) -> (String, String) {
    (silence.subject.clone(), silence.kind.clone())
}

impl State {
    /// The silences that have not expired, sorted by subject and kind.
    pub fn silences(&self, now_ms: u64) -> impl Iterator<Item = &Silence> {
        self.silences
            .values()
            .filter(move |silence| silence.until_ms > now_ms)
    }

    /// When the last silence of the problem or of its cause ends, in Unix milliseconds; 0 if it is not silenced.
    pub fn silenced_until(&self, problem: &Problem, now_ms: u64) -> u64 {
        if self.silences.is_empty() {
            return 0;
        }
        let own = (problem.kind.as_str(), problem.subject.as_str());
        // The silence of "ceph/FSID" covers its health checks, "ceph/FSID/CODE".
        let whole_ceph = (problem.subject.rsplit_once('/'))
            .filter(|(whole, _)| whole.starts_with("ceph/"))
            .map(|(whole, _)| (problem.kind.as_str(), whole));
        let keys = [Some(own), whole_ceph, problem.caused_by.split_once(' ')]
            .into_iter()
            .flatten();
        keys.flat_map(|(kind, subject)| [kind, ""].map(|kind| (subject.to_owned(), kind.to_owned())))
            .filter_map(|key| self.silences.get(&key))
            .map(|silence| silence.until_ms)
            .filter(|until_ms| *until_ms > now_ms)
            .max()
            .unwrap_or(0)
    }

    /// Whether the state has an object that problems name by this subject. The state does not know the controllers' names.
    pub fn has_problem_subject(&self, subject: &str) -> bool {
        let Some((kind, name)) = subject.split_once('/') else {
            return subject == "cluster";
        };
        let has_label =
            |host: &Host| (host.labels.iter()).any(|label| label.split_once('=') == Some((kind, name)));
        match kind {
            "host" => self.host(name).is_some(),
            "rack" | "room" | "zone" => self.hosts().any(has_label),
            "vm" => self.vm(name).is_some(),
            "pool" => {
                self.ceph_pools.contains_key(name)
                    || self.hosts().any(|host| named_pools(host).contains(name))
            }
            "ceph" => self.ceph().clusters.iter().any(|cluster| cluster.fsid == name),
            "osd" | "monitor" => self.has_ceph_daemon(kind == "osd", name),
            "store" => self.backups.stores.contains_key(name),
            "notify" => self.notify_targets.contains_key(name),
            _ => false,
        }
    }

    /// `name` is an OSD's number or a monitor's name. Outside the managed Ceph, the FSID and a dot precede it.
    fn has_ceph_daemon(&self, is_osd: bool, name: &str) -> bool {
        let managed = self.ceph().identity.as_ref().map(|identity| &identity.fsid);
        self.ceph().clusters.iter().any(|cluster| {
            let prefix = match managed == Some(&cluster.fsid) {
                true => String::new(),
                false => format!("{}.", cluster.fsid),
            };
            let daemons = cluster.daemons.iter().filter(|daemon| daemon.is_osd() == is_osd);
            daemons
                .map(|daemon| {
                    daemon
                        .osd
                        .map_or_else(|| daemon.id.clone(), |osd| osd.to_string())
                })
                .any(|own| name.strip_prefix(&prefix) == Some(own.as_str()))
        })
    }

    /// Moves the silences of a renamed object to its new subject.
    pub(crate) fn rename_silences(&mut self, old: &str, new: &str) {
        let moved = self.silences.values().filter(|silence| silence.subject == old);
        for mut silence in moved.cloned().collect::<Vec<_>>() {
            self.silences.remove(&key_of(&silence));
            new.clone_into(&mut silence.subject);
            self.silences.insert(key_of(&silence), silence);
        }
    }
}
