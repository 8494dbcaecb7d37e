//! A new cluster restores the VM backups that a release has written to a REST server.

use drover_chaos_cluster::Cluster;
use drover_chaos_cluster::network::HUB_IP;

use super::*;
use crate::backups::password_file;
use crate::scratch::{self, ctl, shell};

const PORT: u16 = 8000;

fn ctl_json(cluster: &Cluster, line: &str) -> Value {
    serde_json::from_str(&ctl(cluster, &format!("{line} -o json"))).expect("ctl prints JSON")
}

fn text(value: &Value) -> &str {
    value.as_str().expect("a string")
}

/// The output of `sha256sum` for the first disk of a VM.
fn digest_of_disk(cluster: &Cluster, vm: &str) -> String {
    let vm = ctl_json(cluster, &format!("vm show {vm}"));
    let file = cluster.volume_file(text(&vm["spec"]["disks"][0]["volume"]));
    shell(cluster, &format!("sha256sum < {}", file.display()))
}

/// The same for the first disk of a backup, as plain restic reads it.
fn digest_by_restic(cluster: &Cluster, url: &str, backup: &Value) -> String {
    let (id, uuid) = (text(&backup["id"]), text(&backup["uuid"]));
    let script = format!(
        "no_proxy={HUB_IP} restic --no-cache --no-lock -r {url}/vms-{uuid}-1 --password-file {} dump {id} /disk{} > disk.tar
        tar -xOf disk.tar | sha256sum",
        password_file(cluster, uuid).display(),
        backup["disks"][0]["slot"]
    );
    shell(cluster, &script)
}

#[test]
fn a_new_cluster_restores_each_backup_byte_for_byte() {
    let Some(cluster) = require(&[Capability::Rclone, Capability::Restic])
        .then(scratch::cluster)
        .flatten()
    else {
        return;
    };
    extract_into(cluster.scratch());
    let expected = cluster.scratch().join("expected");
    shell(&cluster, "cp expected/recovery.key .");
    let mut rclone = Command::new("rclone");
    rclone
        .args(["serve", "restic", "--quiet", &format!("--addr={HUB_IP}:{PORT}")])
        .arg(expected.join("store"));
    let _server = cluster.start_at_hub(rclone).expect("rclone starts");
    await_some("the server", || {
        std::net::TcpStream::connect((HUB_IP, PORT)).map_err(|error| error.to_string())
    });
    let url = format!("rest:http://{HUB_IP}:{PORT}/vms");
    ctl(
        &cluster,
        &format!("backup store add far {url} --key recovery.key --cluster-backup-minutes 0"),
    );

    let backups = ctl_json(&cluster, &format!("backup list {VM}"));
    let [_, first]: [Value; 2] = serde_json::from_value(backups).expect("two backups");

    ctl(&cluster, &format!("backup restore {VM}@latest --timeout 5m"));
    let recorded = fs::read_to_string(expected.join("keep-data.sha256")).expect("the archive has the file");
    assert_eq!(digest_of_disk(&cluster, VM), recorded);
    let vms = read_json(&expected.join("vm-list.json"));
    let original = vms
        .as_array()
        .and_then(|vms| vms.iter().find(|vm| vm["name"] == VM));
    let (original, restored) = (
        original.expect("the VM is listed"),
        ctl_json(&cluster, &format!("vm show {VM}")),
    );
    assert_eq!(restored["uuid"], original["uuid"]);
    // This cluster has another image named `probe`, so the restored kernel may get another name. The disk got its
    // limits after the backup.
    assert_eq!(
        differences(
            "spec",
            &original["spec"],
            &restored["spec"],
            &["kernel", "limits"]
        ),
        [""; 0]
    );

    // The archive has no digest of the earlier backup.
    let earlier = digest_by_restic(&cluster, &url, &first);
    assert_ne!(earlier, recorded);
    ctl(
        &cluster,
        &format!(
            "backup restore {VM}@{} --as earlier --timeout 5m",
            text(&first["id"])
        ),
    );
    assert_eq!(digest_of_disk(&cluster, "earlier"), earlier);
}
