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

    /// `ctl` of root on a host, for the commands that take the agent's configuration.
    pub fn ctl_on_host(&self, index: usize, words: &str) -> Command {
        let mut ctl = self.ctl();
        let config = self.data_dir(index).with_file_name("config.json");
        ctl.args(words.split(' ')).arg("--config").arg(config);
        let namespace = &self.network.endpoint(self.machine_of_host(index)).namespace;
        namespace.adopt(&mut ctl).expect("the namespace is open");
        ctl
    }

    /// [`Cluster::ctl`] with the program in the folder `binaries`.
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
