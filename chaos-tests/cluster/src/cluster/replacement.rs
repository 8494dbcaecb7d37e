//! Replaces a controller with a new machine.

use drover_pki::IdentityKind;
use serde_json::json;

use super::{CONTROLLERS, Cluster, controller_addrs, controller_name};
use crate::await_some;

impl Cluster {
    /// Kills and removes a controller, adds one with a new name, key and folder, and waits until that votes. It has the same
    /// address, because the test's clients know no others. Each controller can be replaced once.
    pub fn replace_controller(&mut self, index: usize) {
        let (old, new) = (controller_name(index), controller_name(CONTROLLERS + index));
        self.kill_controller_and_witness(index);
        let addr = controller_addrs().swap_remove(index);
        // A new leader refuses the removal until it has heard from the other member.
        for words in [
            &["remove", old.as_str()][..],
            &["add", new.as_str(), addr.as_str()][..],
        ] {
            await_some(&format!("`ctl controller` to accept {words:?}"), || {
                let ended = self
                    .ctl()
                    .arg("controller")
                    .args(words)
                    .output()
                    .expect("ctl is built");
                ended
                    .status
                    .success()
                    .then_some(())
                    .ok_or_else(|| format!("{ended:?}"))
            });
        }

        let known = self.client.cluster().expect("there is a leader").members;
        let others = known
            .iter()
            .filter(|member| member.name != old && member.name != new);
        let mut members: Vec<_> = others
            .map(|member| json!({"id": member.id, "name": member.name, "addr": member.addr}))
            .collect();
        let id = known.iter().map(|member| member.id).max().unwrap_or(0) + 1;
        members.push(json!({"id": id, "name": new, "addr": addr}));
        let folder = self.controllers[index].dir.join(&new);
        let tls = self
            .ca
            .issue_to(&folder, IdentityKind::Controller, &new)
            .expect("a certificate");
        self.lose_controller_folder(index);
        self.configure_controller(index, |config| {
            config["id"] = json!(id);
            config["name"] = json!(new);
            config["join"] = json!(true);
            config["members"] = json!(members);
            config["tls"] = json!(tls);
        });
        self.await_controllers();
    }
}
