//! A released controller refuses a dry run, and never makes its change.

use std::net::SocketAddr;
use std::process::Command;

use drover_chaos_cluster::cluster::controller_addrs;
use drover_chaos_cluster::machine::CLUSTER_NEEDS;
use drover_proto::unary::Payload;
use drover_proto::v1;

use super::newer_fields::register_image;
use super::*;

const API_PORT: u16 = 7443;

fn api_addr(controller: usize) -> SocketAddr {
    let addr: SocketAddr = controller_addrs()[controller].parse().expect("an address");
    SocketAddr::new(addr.ip(), API_PORT)
}

/// The standard output of `ctl`, or its standard error if it fails.
fn run_ctl(cluster: &Cluster, line: &str) -> Result<String, String> {
    let output = cluster.ctl().args(line.split(' ')).output().expect("ctl starts");
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim().to_owned();
    match output.status.success() {
        true => Ok(text(&output.stdout)),
        false => Err(text(&output.stderr)),
    }
}

/// Asks a controller by REST for a dry run of the VM's deletion, and asserts the code of the refusal.
fn assert_rest_refuses(controller: usize, token: &str, code: &str) {
    let url = format!("https://{}/api/v1/dry-run/vms/{VM}", api_addr(controller));
    await_some(&format!("the refusal {code}"), || {
        let mut curl = Command::new("curl");
        curl.args(["--silent", "--insecure", "--noproxy", "*", "--request", "DELETE"]);
        let output = curl
            .args(["--oauth2-bearer", token, &url])
            .output()
            .expect("curl starts");
        let answer = String::from_utf8_lossy(&output.stdout).into_owned();
        if answer.contains(code) {
            Ok(())
        } else {
            Err(answer)
        }
    });
}

#[test]
fn a_released_controller_refuses_dry_runs_and_changes_nothing() {
    if !require(&CLUSTER_NEEDS) {
        return;
    }
    let (released, own) = programs();
    let mut cluster = start(&released, 0);
    for controller in 0..CONTROLLERS {
        cluster.configure_controller(controller, |config| {
            config["api_listen"] = api_addr(controller).to_string().into();
        });
        cluster.await_ready();
    }
    register_image(&cluster);
    let spec = probe_spec(VM, "", 64, 1, STEADY);
    cluster.client.create_vm(&spec, false).expect("the VM is created");
    run_ctl(&cluster, "user create ada --role admin").expect("the user is created");
    let token = run_ctl(&cluster, "token create test --user ada").expect("the token is created");

    let refusal =
        run_ctl(&cluster, &format!("vm delete {VM} --dry-run")).expect_err("the controllers are too old");
    assert!(refusal.contains("too old"), "{refusal}");
    assert_rest_refuses(cluster.leader(), &token, "route_not_found");

    // A follower of this version forwards to a released leader.
    cluster.use_programs(&own);
    let follower = next(cluster.leader());
    cluster.kill_controller(follower);
    cluster.start_controller(follower);
    assert_rest_refuses(follower, &token, "too old for DryRun");
    let delete = v1::DeleteVmRequest {
        name: VM.to_owned(),
        ..Default::default()
    };
    let request = v1::DryRunRequest {
        method: "DeleteVm".to_owned(),
        request: delete.to_wire(),
    };
    let answer = cluster
        .client
        .send_encoded(follower, "Controller/DryRun", &request.to_wire());
    assert_eq!(answer.map_err(|fault| fault.code), Err(Code::ProtocolVersion));

    let audit = run_ctl(&cluster, "audit").expect("the audit log is read");
    assert!(
        audit.contains("CreateVm") && !audit.contains("DeleteVm"),
        "{audit}"
    );
    assert_eq!(run_ctl(&cluster, "vm list --quiet").as_deref(), Ok(VM));
}
