//! The command line as a user of the cluster.

use std::path::Path;
use std::process::Command;

use drover_pki::IdentityKind;
use serde_json::json;

use crate::cluster::{CLUSTER_ID, Cluster, controller_addrs};
use crate::machine::target_dir;

impl Cluster {
    /// `ctl` of an administrator who works in [`Cluster::scratch`].
    pub fn ctl(&self) -> Command {
        let target = target_dir().expect("tests run from a target folder");
        self.ctl_in(&target.join("chaos-bin"))
    }

    /// The same with the program in the folder `binaries`.
    pub fn ctl_in(&self, binaries: &Path) -> Command {
        let context = self.scratch().join("client.json");
        if !context.exists() {
            let tls = self.issue(IdentityKind::User, "admin").expect("a certificate");
            let config = json!({ "cluster_id": CLUSTER_ID, "controllers": controller_addrs(), "tls": tls });
            std::fs::write(&context, config.to_string()).expect("it can be written");
        }
        let mut ctl = Command::new(binaries.join("ctl"));
        ctl.current_dir(self.scratch())
            .env("DROVER_CONTEXT", context)
            .env("DROVER_DEV_DIR", self.scratch().join("dev"));
        ctl
    }
}
