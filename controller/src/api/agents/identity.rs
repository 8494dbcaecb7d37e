//! Identifies hosts. The certificate proves the name of an agent; two ids prove that it is the agent that the cluster
//! knows by that name: see [`drover_state::check_takeover`].

use drover_proto::{ApiError, Code};
use drover_state::levels::INSTALLATIONS;
use drover_state::{State, check_host_ids};

use crate::api::auth::caller::Caller;
use crate::api::calls::on_leader::Call;

/// Checks the boot and installation IDs against the registered host. If the host is down, a new boot is told to register.
pub(crate) fn is_known_as(
    state: &State,
    host: &str,
    boot_id: &str,
    installation: &str,
) -> Result<(), ApiError> {
    if state.host_is_up(host) {
        return check_host_ids(state, host, boot_id, installation);
    }
    check_host_ids(state, host, "", installation)?;
    check_host_ids(state, host, boot_id, "").map_err(|_| not_registered(host))
}

/// Refuses a certificate that its host's removal has revoked. A host that returns needs a new one.
///
/// The leader repeats this check, because a follower may not have applied the removal yet.
pub(crate) fn refuse_removed(state: &State, caller: &Caller) -> Result<(), ApiError> {
    let name = &caller.identity.name;
    let Some(issued_s) = caller.issued_s else {
        return Ok(());
    };
    let Some(removed_ms) = state.host_certificate_revoked_ms(name, issued_s) else {
        return Ok(());
    };
    let (removed_s, floor_s) = (removed_ms / 1_000, state.issue_floor_s());
    let remedy = if floor_s > removed_s {
        format!(
            "the cluster's time was set back, so join with a new token, or use `ctl ca issue` after {floor_s} s"
        )
    } else {
        "create a new one with `ctl ca issue`".to_owned()
    };
    let message = format!(
        "host {name} was removed from the cluster at {removed_s} s, and its certificate was issued at {issued_s} s (Unix time): {remedy}"
    );
    Err(ApiError::new(Code::Denied, message).field("host"))
}

/// Refuses calls of a host that has to register first.
pub(crate) fn known_host(call: &Call, host: &str) -> Result<(), ApiError> {
    // A host that has not yet reported its VMs after a restore counts as unknown, too.
    let is_known = |state: &State| state.host(host).is_some() && !state.awaits_report_of(host);
    if call.api.consensus.read(is_known) {
        return Ok(());
    }
    Err(not_registered(host))
}

fn not_registered(host: &str) -> ApiError {
    let shown: String = host.chars().take(80).collect();
    let message = format!("host {shown:?} is not registered; register it first");
    ApiError::new(Code::HostNotFound, message).field("host")
}

/// Whether the host registered before the controllers stored installation ids.
pub(crate) fn lacks_installation(state: &State, host: &str) -> bool {
    let known = state.host(host).and_then(|host| host.spec.as_ref());
    state.feature_level() >= INSTALLATIONS && known.is_some_and(|known| known.installation.is_empty())
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{HostDown, HostSpec, RaiseFeatureLevel};
    use drover_state::check_takeover;

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster};

    fn spec(boot_id: &str, installation: &str) -> HostSpec {
        HostSpec {
            boot_id: boot_id.into(),
            installation: installation.into(),
            ..cluster().host("host1").unwrap().spec.clone().unwrap()
        }
    }

    #[test]
    fn host_name_can_be_taken_over_only_while_the_host_is_down() {
        let mut state = cluster();
        let level = INSTALLATIONS;
        apply(&mut state, Kind::RaiseFeatureLevel(RaiseFeatureLevel { level }));
        assert!(lacks_installation(&state, "host1"));
        apply(&mut state, Kind::RegisterHost(spec("boot-1", "a")));
        assert!(!lacks_installation(&state, "host1"));

        let others = [("boot-1", "b"), ("boot-2", "a")];
        for (boot_id, installation) in others {
            let refused = check_takeover(&state, "host1", boot_id, installation).unwrap_err();
            assert_eq!(refused.code, Code::HostNameTaken);
            assert!(is_known_as(&state, "host1", boot_id, installation).is_err());
        }
        for (boot_id, installation) in [("boot-1", "a"), ("", ""), ("boot-1", "")] {
            assert_eq!(check_takeover(&state, "host1", boot_id, installation), Ok(()));
            assert_eq!(is_known_as(&state, "host1", boot_id, installation), Ok(()));
        }

        let host = "host1".to_owned();
        apply(&mut state, Kind::HostDown(HostDown { host }));
        for (boot_id, installation) in others {
            assert_eq!(check_takeover(&state, "host1", boot_id, installation), Ok(()));
        }
        assert_eq!(is_known_as(&state, "host1", "boot-1", "a"), Ok(()));
        assert_eq!(
            is_known_as(&state, "host1", "boot-2", "a"),
            Err(not_registered("host1")),
            "the heartbeat may be older than the boot that is known"
        );
        assert!(
            is_known_as(&state, "host1", "boot-1", "b").is_err(),
            "it registers first, which ends what ran there"
        );
    }
}
