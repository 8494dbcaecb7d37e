//! The leader removes downloaded images that nothing uses: after `ctl vm eject`, a deleted VM or a controller's crash.

use std::collections::BTreeMap;
use std::time::Duration;

use drover_state::{State, check_image_unused, is_download};
use tokio::time::{Instant, sleep};

use crate::api::Api;

/// How long an unused image is kept. An import can wait five minutes for its slowest host before the CD is inserted.
const GRACE_TIME: Duration = Duration::from_secs(600);
const INTERVAL: Duration = Duration::from_secs(60);

/// Time at which each downloaded image was first seen unused.
#[derive(Default)]
struct Unused(BTreeMap<String, Instant>);

impl Unused {
    /// Updates the table of unused downloads, and returns the images whose grace time has expired.
    fn update(&mut self, state: &State, now: Instant) -> Vec<String> {
        let up = state.hosts().filter(|host| host.is_reachable());
        let images = up.flat_map(|host| &host.spec).flat_map(|spec| &spec.images);
        let since = |name: &String| self.0.get(name).copied().unwrap_or(now);
        let mut unused: BTreeMap<&String, Instant> = images
            .filter(|image| is_download(&image.name))
            .map(|image| (&image.name, since(&image.name)))
            .collect();
        // Rule out inserted CDs first, because the full check reads all VMs for each image.
        for spec in state.vms().flat_map(|vm| &vm.spec) {
            unused.remove(&spec.cdrom);
        }
        unused.retain(|name, _| state.recovery().is_none() && check_image_unused(state, name).is_ok());
        self.0 = unused
            .into_iter()
            .map(|(name, since)| (name.clone(), since))
            .collect();
        let due = self.0.iter().filter(|(_, since)| now - **since >= GRACE_TIME);
        due.map(|(name, _)| name.clone()).collect()
    }
}

impl Api {
    /// Periodically removes unused downloads while this controller leads. Never returns.
    pub(crate) async fn remove_unused_downloads(self) {
        let mut unused = Unused::default();
        loop {
            sleep(INTERVAL).await;
            if !self.shared.consensus.is_leader() {
                unused = Unused::default();
                continue;
            }
            for name in self
                .shared
                .consensus
                .read(|state| unused.update(state, Instant::now()))
            {
                self.remove_download(&name).await;
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{CreateVm, DeleteVm, Image, RaiseFeatureLevel, VmSpec};
    use drover_state::download_name;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, vm_spec};

    #[test]
    fn only_downloads_unused_for_the_grace_time_are_removed() {
        let mut state = cluster();
        let level = drover_state::levels::FEATURE_LEVEL;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        let (inserted, left_over) = (download_name("1"), download_name("2"));
        let mut host = state.host("host1").unwrap().spec.clone().unwrap();
        (host.supports_firmware, host.device_model) = (true, drover_state::limits::MODEL_FIRMWARE);
        host.images
            .extend([&*inserted, &left_over, "download-mine.iso"].map(|name| Image {
                name: name.to_owned(),
                kind: "iso".to_owned(),
                ..Image::default()
            }));
        apply(&mut state, Kind::RegisterHost(host));
        let spec = Some(VmSpec {
            cdrom: inserted.clone(),
            ..vm_spec("web", 64)
        });
        apply(&mut state, Kind::CreateVm(CreateVm { spec, start: false }));

        let (mut unused, began) = (Unused::default(), Instant::now());
        assert!(unused.update(&state, began).is_empty());
        assert_eq!(unused.update(&state, began + GRACE_TIME), [left_over.as_str()]);
        apply(
            &mut state,
            Kind::DeleteVm(DeleteVm {
                name: "web".into(),
                purge: false,
            }),
        );
        assert_eq!(unused.update(&state, began + GRACE_TIME * 2), [left_over]);
        assert!(unused.update(&state, began + GRACE_TIME * 3).contains(&inserted));
    }
}
