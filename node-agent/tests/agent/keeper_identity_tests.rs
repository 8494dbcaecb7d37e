//! Tests that a running keeper picks up the agent's new revocations and renewed certificate.

use std::sync::Arc;
use std::time::Duration;

use drover_pki::{ClusterCa, Credentials, IdentityKind};
use drover_proto::Code;
use drover_proto::v1::{QuerySilenceRequest, Revocation, WitnessRef};
use drover_witness::WitnessLinks;
use tokio::time::{sleep, timeout};

use crate::PATIENCE;
use crate::fake_fleet::Call;
use crate::keeper_tests::{end_keeper, start_agent, until_keeper, world};
use crate::world::World;

const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// Waits until the agent has configured its keeper and registered the witness.
async fn witness(world: &World) -> WitnessRef {
    let addrs_in = |call: &Call| match call {
        Call::Register(spec) if !spec.witness_addrs.is_empty() => Some(spec.witness_addrs.clone()),
        _ => None,
    };
    WitnessRef {
        name: "host1".into(),
        is_controller: false,
        addrs: world
            .fleet
            .until("a registration with the witness", addrs_in)
            .await,
    }
}

fn controller(world: &World, ca: &ClusterCa, name: &str) -> WitnessLinks {
    let files = ca.issue_to(&world.dir.path().join(name), IdentityKind::Controller, name);
    WitnessLinks::new(Arc::new(Credentials::load(&files.unwrap(), "test").unwrap()))
}

async fn query(caller: &WitnessLinks, witness: &WitnessRef) -> Result<(), Code> {
    let request = QuerySilenceRequest::default();
    let answer = caller.query(witness, &request, PATIENCE).await;
    answer.map(drop).map_err(|fault| fault.code)
}

async fn until_answer(caller: &WitnessLinks, witness: &WitnessRef, wanted: Result<(), Code>) {
    let answered = async {
        while query(caller, witness).await != wanted {
            sleep(POLL_INTERVAL).await;
        }
    };
    timeout(PATIENCE, answered)
        .await
        .unwrap_or_else(|_| panic!("the keeper does not answer {wanted:?}"));
}

pub async fn a_running_keeper_refuses_a_controller_once_it_is_revoked() {
    let world = world().await;
    let agent = start_agent(&world, "1").await;
    let witness = witness(&world).await;
    let before = until_keeper(&world, "answers", |_| true).await;
    let [revoked, other] = ["c9", "c8"].map(|name| controller(&world, &world.ca, name));
    assert_eq!(query(&revoked, &witness).await, Ok(()));
    world.fleet.say(|script| {
        script.revocations.daemon_revision = 1;
        script.revocations.entries.push(Revocation {
            subject: "controller/c9".into(),
            issued_until_s: u64::MAX,
            ..Revocation::default()
        });
    });
    until_answer(&revoked, &witness, Err(Code::Denied)).await;
    assert_eq!(query(&other, &witness).await, Ok(()));
    let after = until_keeper(&world, "answers", |_| true).await;
    assert_eq!(after.instance, before.instance);
    drop(agent);
    end_keeper(&world).await;
}

pub async fn a_running_keeper_uses_the_certificate_that_its_agent_has_renewed() {
    let world = world().await;
    let agent = start_agent(&world, "1").await;
    let witness = witness(&world).await;
    let before = until_keeper(&world, "answers", |_| true).await;
    // An unrelated CA, so that its controller accepts only the renewed certificate.
    let issuer = Arc::new(ClusterCa::create("test").unwrap());
    let caller = controller(&world, &issuer, "c9");
    assert_ne!(query(&caller, &witness).await, Ok(()));
    world.fleet.say(|script| script.issuer = Some(issuer));
    until_answer(&caller, &witness, Ok(())).await;
    let after = until_keeper(&world, "answers", |_| true).await;
    assert_eq!(after.instance, before.instance);
    drop(agent);
    end_keeper(&world).await;
}
