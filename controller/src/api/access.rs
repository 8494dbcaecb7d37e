//! Who may call what: one table for all methods of the service `Controller` (docs/security.md).
//!
//! ```text
//!   method ─ RULES ─ least role ─┐
//!   caller ─ state ─ permissions ┼─ may call it / denied / not found
//!   request ─ scope ─ VMs ───────┘  (only for roles that are for some VMs)
//! ```
//!
//! The controller that answers checks this in its own state. So the leader refuses a revoked token at once, whichever
//! controller has forwarded the call. A method without a rule cannot be called.

use drover_pki::IdentityKind;
use drover_proto::v1::{Role, RoleBinding};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::access::{Permissions, recheck_token};
use drover_views::role_word;

use super::Shared;
use super::caller::Caller;
use super::on_leader::Call;
use super::scope::{Scope, Scoped};

/// What the paths of all methods begin with.
const SERVICE: &str = "/drover.v1.Controller/";

/// Who may call a method.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Rule {
    /// Every user, for itself; the handler refuses what concerns others.
    Anybody,
    /// Users with at least this role.
    Least(Role),
    /// Controllers, for somebody who has yet to show who it is, or for root on their machine.
    Controllers,
}

const VIEWER: Rule = Rule::Least(Role::Viewer);
const VM_USER: Rule = Rule::Least(Role::VmUser);
const OPERATOR: Rule = Rule::Least(Role::Operator);
const ADMIN: Rule = Rule::Least(Role::Admin);

const RULES: &[(&str, Rule)] = &[
    // The cluster and its controllers.
    ("GetCluster", VIEWER),
    ("ListEvents", VIEWER),
    ("SetPolicy", ADMIN),
    ("AddController", ADMIN),
    ("RemoveController", ADMIN),
    ("MoveController", ADMIN),
    ("StepDown", ADMIN),
    ("GetBackup", ADMIN),
    ("RestoreCluster", ADMIN),
    ("EndRecovery", ADMIN),
    ("SetAuthority", ADMIN),
    ("IssueAdminCertificate", Rule::Controllers),
    ("CreateJoinToken", ADMIN),
    ("JoinCluster", Rule::Controllers),
    // Hosts.
    ("ListHosts", VIEWER),
    ("GetHost", VIEWER),
    ("CheckHost", VIEWER),
    ("PlanDrain", VIEWER),
    ("PlanBalance", VIEWER),
    ("CordonHost", OPERATOR),
    ("UncordonHost", OPERATOR),
    ("DrainHost", OPERATOR),
    ("AbortDrain", OPERATOR),
    ("RestoreHost", OPERATOR),
    ("ReleaseHost", OPERATOR),
    ("SetHostLabels", OPERATOR),
    ("SetHostBmc", ADMIN),
    ("ConfirmHostOff", ADMIN),
    ("RemoveHost", ADMIN),
    // VMs.
    ("ListVms", VIEWER),
    ("GetVm", VIEWER),
    ("ExplainPlacement", VIEWER),
    ("StartVm", VM_USER),
    ("StopVm", VM_USER),
    ("ShutdownVm", VM_USER),
    ("SetVmMemory", VM_USER),
    ("ReadConsole", VM_USER),
    ("WriteConsole", VM_USER),
    ("ConnectPort", VM_USER),
    ("CreateVm", OPERATOR),
    ("ChangeVm", OPERATOR),
    ("SetVmAvailability", OPERATOR),
    ("DeleteVm", OPERATOR),
    ("AttachDisk", OPERATOR),
    ("DetachDisk", OPERATOR),
    ("AttachNic", OPERATOR),
    ("DetachNic", OPERATOR),
    // Snapshots.
    ("ListSnapshots", VIEWER),
    ("GetSnapshot", VIEWER),
    ("CreateSnapshot", VM_USER),
    ("DeleteSnapshot", OPERATOR),
    ("RestoreVm", OPERATOR),
    // Migrations.
    ("ListMigrations", VIEWER),
    ("GetMigration", VIEWER),
    ("WatchMigration", VIEWER),
    ("ForecastMigration", VIEWER),
    ("MigrateVm", OPERATOR),
    ("CancelMigration", OPERATOR),
    ("PostcopyMigration", OPERATOR),
    // Volumes, networks and images.
    ("ListVolumes", VIEWER),
    ("CreateVolume", OPERATOR),
    ("ResizeVolume", OPERATOR),
    ("DeleteVolume", OPERATOR),
    ("ListNetworks", VIEWER),
    ("CreateNetwork", OPERATOR),
    ("SetNetwork", OPERATOR),
    ("DeleteNetwork", OPERATOR),
    ("ImportImage", OPERATOR),
    ("NoteImport", Rule::Controllers),
    ("DeleteImage", OPERATOR),
    // Users, tokens and the audit log.
    ("WhoAmI", Rule::Anybody),
    ("ListTokens", Rule::Anybody),
    ("CreateToken", Rule::Anybody),
    ("RevokeToken", Rule::Anybody),
    ("LogIn", Rule::Controllers),
    ("ListUsers", ADMIN),
    ("CreateUser", ADMIN),
    ("ChangeUser", ADMIN),
    ("DeleteUser", ADMIN),
    ("ListAudit", ADMIN),
];

fn rule_of(method: &str) -> Option<Rule> {
    let mut rules = RULES.iter();
    rules.find(|(name, _)| *name == method).map(|(_, rule)| *rule)
}

/// A caller that may make its request, and what else it may do.
pub(super) struct Reader {
    pub(super) caller: Caller,
    pub(super) permissions: Permissions,
}

impl Shared {
    /// What the caller may do now, according to this controller.
    ///
    /// # Errors
    /// `unauthenticated`: its token is not valid any more.
    pub(super) fn permissions(&self, caller: &Caller) -> Result<Permissions, ApiError> {
        self.consensus
            .read(|state| permissions_of(state, caller, self.consensus.now_ms(state)))
    }

    /// Refuses a caller that may not make this request.
    ///
    /// # Errors
    /// `denied`, `unauthenticated`, or "not found" for what the caller does not see.
    pub(super) fn admit<Req: Scoped>(
        &self,
        caller: &Caller,
        path: &str,
        request: &Req,
    ) -> Result<Reader, ApiError> {
        let permissions = self.consensus.read(|state| {
            let permissions = permissions_of(state, caller, self.consensus.now_ms(state))?;
            check(state, caller, &permissions, path, request)?;
            Ok::<_, ApiError>(permissions)
        });
        // The audit log has only what was proposed.
        if let Err(fault) = &permissions
            && fault.code == Code::Denied
        {
            tracing::info!(from = ?caller.from, "denied: {}", fault.message);
        }
        Ok(Reader {
            caller: caller.clone(),
            permissions: permissions?,
        })
    }
}

impl Call {
    /// The caller and what it may do now: a long poll asks again, because that may have changed.
    pub(super) fn reader(&self) -> Result<Reader, ApiError> {
        Ok(Reader {
            caller: self.caller.clone(),
            permissions: self.api.permissions(&self.caller)?,
        })
    }
}

fn permissions_of(state: &State, caller: &Caller, now_ms: u64) -> Result<Permissions, ApiError> {
    let Some(id) = &caller.token else {
        return Ok(Permissions::of_certificate());
    };
    let owner = recheck_token(state, id, now_ms)?;
    if caller.identity.kind != IdentityKind::User || owner.user.name != caller.identity.name {
        let message = format!("token {id} is not one of {}", caller.identity);
        return Err(ApiError::new(Code::Unauthenticated, message));
    }
    Ok(owner.permissions())
}

fn check<Req: Scoped>(
    state: &State,
    caller: &Caller,
    permissions: &Permissions,
    path: &str,
    request: &Req,
) -> Result<(), ApiError> {
    let method = path.strip_prefix(SERVICE).unwrap_or(path);
    let least = match rule_of(method) {
        Some(Rule::Anybody) => return Ok(()),
        Some(Rule::Controllers) if caller.identity.kind == IdentityKind::Controller => return Ok(()),
        Some(Rule::Controllers) => {
            let message = format!("{method} is for controllers; log in at the web console or use a token");
            return Err(ApiError::new(Code::Denied, message));
        }
        Some(Rule::Least(role)) => role.max(request.needs()),
        None => return Err(ApiError::new(Code::Denied, format!("nobody may call {method}"))),
    };
    if permissions.may(least, None) {
        return Ok(());
    }
    let denied = |for_what: &str| {
        let message = format!(
            "{method} needs the role {}{for_what}; {} has {}",
            role_word(least),
            caller.audit_name(),
            in_words(&permissions.roles())
        );
        Err(ApiError::new(Code::Denied, message))
    };
    match request.scope(state) {
        Scope::Cluster => denied(" for the whole cluster"),
        Scope::Visible if permissions.may_for_some_vms(least) => Ok(()),
        Scope::Visible => denied(""),
        Scope::Vms(targets) => {
            for target in targets {
                let may = |role| {
                    let mut vms = target.vms.iter();
                    vms.any(|labels| permissions.may(role, Some(&**labels)))
                };
                if !may(Role::Viewer) {
                    return Err(target.hidden);
                }
                if !may(least) {
                    return denied(" for this VM");
                }
            }
            Ok(())
        }
    }
}

/// `viewer, operator of VMs with team=web`
fn in_words(roles: &[RoleBinding]) -> String {
    let one = |binding: &RoleBinding| match binding.vms.as_str() {
        "" => role_word(binding.role()).to_owned(),
        label => format!("{} of VMs with {label}", role_word(binding.role())),
    };
    if roles.is_empty() {
        return "no role".to_owned();
    }
    roles.iter().map(one).collect::<Vec<_>>().join(", ")
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::path::Path;

    use drover_pki::Identity;
    use drover_proto::v1::command::Kind;
    use drover_proto::v1::{
        CreateVm, CreateVmRequest, GetVmRequest, ListHostsRequest, ListVmsRequest, LogInRequest,
        StartVmRequest, VmSpec,
    };

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, vm_spec};

    #[test]
    fn every_method_has_a_rule() {
        let folder = Path::new(env!("CARGO_MANIFEST_DIR")).join("../proto/proto");
        let compiled = protox::compile(["drover/v1/controller.proto"], [folder]).unwrap();
        let mut services = compiled.file.iter().flat_map(|file| &file.service);
        let service = services.find(|service| service.name() == "Controller").unwrap();
        let methods: BTreeSet<&str> = service.method.iter().map(|method| method.name()).collect();
        let rules: BTreeSet<&str> = RULES.iter().map(|(name, _)| *name).collect();
        assert_eq!(methods, rules);
        assert_eq!(rules.len(), RULES.len(), "a method has two rules");
    }

    fn caller(kind: IdentityKind) -> Caller {
        Caller::new(Identity {
            cluster: "dev".into(),
            kind,
            name: "ada".into(),
        })
    }

    fn role(role: Role, vms: &str) -> RoleBinding {
        RoleBinding {
            role: role.into(),
            vms: vms.into(),
        }
    }

    fn labelled(name: &str, label: &str) -> VmSpec {
        VmSpec {
            labels: vec![label.into()],
            ..vm_spec(name, 64)
        }
    }

    /// With the VMs web and db of two teams.
    fn state() -> State {
        let mut state = cluster();
        for (name, label) in [("web", "team=web"), ("db", "team=db")] {
            let create = CreateVm {
                spec: Some(labelled(name, label)),
                start: false,
            };
            apply(&mut state, Kind::CreateVm(create));
        }
        state
    }

    fn ask<Req: Scoped>(roles: &[RoleBinding], method: &str, request: &Req) -> Result<(), Code> {
        let (state, caller) = (state(), caller(IdentityKind::User));
        let permissions = Permissions::new(roles, &[]);
        let path = format!("{SERVICE}{method}");
        check(&state, &caller, &permissions, &path, request).map_err(|fault| fault.code)
    }

    #[test]
    fn a_role_for_everything_is_enough_from_its_rank_on() {
        let start = StartVmRequest {
            name: "web".into(),
            ..StartVmRequest::default()
        };
        let ask = |has| ask(&[role(has, "")], "StartVm", &start);
        assert_eq!(ask(Role::Viewer), Err(Code::Denied));
        for enough in [Role::VmUser, Role::Operator, Role::Admin] {
            assert_eq!(ask(enough), Ok(()));
        }
    }

    #[test]
    fn a_role_for_some_vms_shows_no_others_and_nothing_of_the_cluster() {
        let roles = [role(Role::VmUser, "team=web"), role(Role::Viewer, "team=db")];
        let start = |name: &str| {
            let name = name.to_owned();
            let request_id = String::new();
            ask(&roles, "StartVm", &StartVmRequest { request_id, name })
        };
        assert_eq!(start("web"), Ok(()));
        assert_eq!(start("db"), Err(Code::Denied), "it is seen, but not used");
        assert_eq!(start("vm9"), Err(Code::VmNotFound));
        let of_web = [role(Role::Operator, "team=web")];
        let get = |name: &str| {
            let name = name.to_owned();
            ask(
                &of_web,
                "GetVm",
                &GetVmRequest {
                    name,
                    ..GetVmRequest::default()
                },
            )
        };
        assert_eq!(get("web"), Ok(()));
        assert_eq!(
            get("db"),
            Err(Code::VmNotFound),
            "not even that it exists is said"
        );
        assert_eq!(ask(&of_web, "ListVms", &ListVmsRequest::default()), Ok(()));
        assert_eq!(
            ask(&of_web, "ListHosts", &ListHostsRequest::default()),
            Err(Code::Denied)
        );
        assert_eq!(ask(&[], "ListVms", &ListVmsRequest::default()), Err(Code::Denied));
    }

    #[test]
    fn user_data_is_no_viewers() {
        let request = GetVmRequest {
            name: "web".into(),
            with_user_data: true,
            ..GetVmRequest::default()
        };
        assert_eq!(
            ask(&[role(Role::VmUser, "")], "GetVm", &request),
            Err(Code::Denied)
        );
        assert_eq!(ask(&[role(Role::Operator, "")], "GetVm", &request), Ok(()));
    }

    #[test]
    fn new_vms_need_a_label_of_the_role() {
        let create = |label: &str| {
            let request = CreateVmRequest {
                spec: Some(labelled("vm1", label)),
                ..CreateVmRequest::default()
            };
            ask(&[role(Role::Operator, "team=web")], "CreateVm", &request)
        };
        assert_eq!(create("team=web"), Ok(()));
        assert_eq!(create("team=db"), Err(Code::Denied));
    }

    #[test]
    fn only_controllers_log_somebody_in_and_nobody_calls_what_has_no_rule() {
        let everything = [role(Role::Admin, "")];
        let request = LogInRequest::default();
        assert_eq!(ask(&everything, "LogIn", &request), Err(Code::Denied));
        assert_eq!(ask(&everything, "NoSuchCall", &request), Err(Code::Denied));
        let controller = caller(IdentityKind::Controller);
        let all = Permissions::of_certificate();
        let path = format!("{SERVICE}LogIn");
        assert_eq!(check(&state(), &controller, &all, &path, &request), Ok(()));
    }

    #[test]
    fn a_refusal_says_what_is_needed_and_what_is_there() {
        let request = ListHostsRequest::default();
        let permissions = Permissions::new(&[role(Role::Operator, "team=web")], &[]);
        let path = format!("{SERVICE}ListHosts");
        let refused = check(
            &state(),
            &caller(IdentityKind::User),
            &permissions,
            &path,
            &request,
        );
        assert_eq!(
            refused.unwrap_err().message,
            "ListHosts needs the role viewer for the whole cluster; user/ada has operator of VMs with team=web"
        );
    }
}
