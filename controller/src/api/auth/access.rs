//! Access control, based on the method options in controller.proto (docs/guides/security.md).
//!
//! ```text
//!   method ─ `who` ─ least role ─┐
//!   caller ─ state ─ permissions ┼─ may call it / denied / not found
//!   request ─ scope ─ VMs ───────┘  (only for roles that are for some VMs)
//! ```
//!
//! The responding controller checks access in its own state. So the leader refuses a revoked token at once, whichever
//! controller has forwarded the call. The rules are in [`drover_state::access`], where `apply` checks each command again.

use drover_pki::IdentityKind;
use drover_proto::rpc::Who;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{Authorization, Role};
use drover_proto::{ApiError, Code};
use drover_state::State;
use drover_state::access::{Permissions, Principal, Scoped, permissions_of};
use drover_state::levels::CHECKED_CALLERS;

use super::caller::Caller;
use crate::api::calls::on_leader::Call;
use crate::api::{Api, Shared, no_dry_run};

type AccessCheck<'a> = &'a dyn Fn(&State, &Principal<'_>) -> Result<(), ApiError>;

/// An authorized caller and its permissions.
pub(crate) struct Reader {
    pub(crate) caller: Caller,
    pub(crate) permissions: Permissions,
}

impl Shared {
    /// Returns the caller's current permissions, according to this controller's state.
    ///
    /// # Errors
    /// `unauthenticated`: the caller's token is no longer valid. `no_leader`: this controller's state is outdated.
    /// `denied`: its certificate is revoked.
    pub(crate) fn permissions(&self, caller: &Caller) -> Result<Permissions, ApiError> {
        self.check_fresh_for(caller)?;
        self.consensus.read(|state| self.permissions_in(state, caller))
    }

    fn permissions_in(&self, state: &State, caller: &Caller) -> Result<Permissions, ApiError> {
        let (token, certificate) = (caller.token.as_deref(), caller.certificate.as_deref());
        permissions_of(
            state,
            &caller.audit_name(),
            token,
            certificate,
            self.consensus.now_ms(state),
        )
    }

    fn sso_labels(&self) -> &[String] {
        self.sso_labels.get().map_or(&[], Vec::as_slice)
    }

    /// Rejects tokens if the local state is stale and may lack a revocation. Certificates still work, to diagnose a lost quorum.
    fn check_fresh_for(&self, caller: &Caller) -> Result<(), ApiError> {
        match caller.token {
            Some(_) => self.consensus.check_fresh(),
            None => Ok(()),
        }
    }

    /// Refuses a caller that may not make this request.
    ///
    /// # Errors
    /// `denied`, `unauthenticated`, or "not found" for an object that is hidden from the caller.
    pub(crate) fn admit<R: Scoped>(&self, caller: &Caller, request: &R::Request) -> Result<Reader, ApiError> {
        if caller.dry_run.is_some() && !R::METHOD.has_dry_run {
            return Err(no_dry_run(R::METHOD.name));
        }
        let kind = caller.identity.kind;
        self.admit_if(caller, R::METHOD.name, &|state, principal| {
            check::<R>(state, kind, principal, request)
        })
    }

    /// The non-generic part of `admit`, compiled once instead of once per method.
    fn admit_if(&self, caller: &Caller, method: &str, check: AccessCheck<'_>) -> Result<Reader, ApiError> {
        tracing::debug!(rpc = method, "checking access");
        self.check_fresh_for(caller)?;
        let permissions = self.consensus.read(|state| {
            let principal = Principal {
                name: &caller.audit_name(),
                permissions: self.permissions_in(state, caller)?,
                sso_labels: self.sso_labels(),
                now_ms: self.consensus.now_ms(state),
            };
            check(state, &principal)?;
            Ok::<_, ApiError>(principal.permissions)
        });
        // Log denials here, because the audit log records only proposed commands.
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

impl Api {
    /// Sets the VM labels used in the roles of single sign-on groups.
    pub(crate) fn set_sso_labels(&self, labels: impl Iterator<Item = String>) {
        self.shared.sso_labels.get_or_init(|| labels.collect());
    }

    /// See [`Shared::permissions`].
    pub(crate) fn permissions(&self, caller: &Caller) -> Result<Permissions, ApiError> {
        self.shared.permissions(caller)
    }
}

impl Call {
    /// Returns the caller with its current permissions, which can change during a long poll.
    pub(crate) fn reader(&self) -> Result<Reader, ApiError> {
        Ok(Reader {
            caller: self.caller.clone(),
            permissions: self.api.permissions(&self.caller)?,
        })
    }

    /// The authorization that `apply` rechecks for this call's command. `None` until all controllers support it.
    pub(crate) fn authorization(&self, kind: &Kind) -> Option<Authorization> {
        let (method, role) = self.needs?;
        let sso_labels = match kind {
            Kind::RestoreVm(_) | Kind::CloneVm(_) | Kind::RestoreVmBackup(_) => self.api.sso_labels(),
            _ => &[],
        };
        (self.api.consensus.read(State::feature_level) >= CHECKED_CALLERS).then(|| Authorization {
            method: method.to_owned(),
            role: role.into(),
            certificate: self.caller.certificate.as_deref().cloned(),
            sso_labels: sso_labels.to_vec(),
        })
    }
}

/// The minimum role for a request: unspecified if every user may make it, `None` if only controllers may.
pub(crate) fn role_for<R: Scoped>(request: &R::Request) -> Option<Role> {
    match R::METHOD.who {
        Who::Anybody => Some(Role::Unspecified),
        Who::Role(role) => Some(role.max(R::needs(request))),
        Who::Controllers => None,
    }
}

fn check<R: Scoped>(
    state: &State,
    kind: IdentityKind,
    principal: &Principal<'_>,
    request: &R::Request,
) -> Result<(), ApiError> {
    let method = R::METHOD.name;
    match role_for::<R>(request) {
        Some(Role::Unspecified) => Ok(()),
        Some(least) => principal.check(state, method, least, || R::scope(request, state)),
        None if kind == IdentityKind::Controller => Ok(()),
        None => {
            let message = format!("{method} is for controllers; log in at the web console or use a token");
            Err(ApiError::new(Code::Denied, message))
        }
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::rpc;
    use drover_proto::v1::{
        CreateVm, CreateVmRequest, GetVmRequest, ListHostsRequest, ListVmsRequest, LogInRequest, RoleBinding,
        StartVmRequest, UpdateVmRequest, VmSpec,
    };

    use super::*;
    use crate::reconcile::tests_support::{apply, cluster, vm_spec};

    fn ada(roles: &[RoleBinding]) -> Principal<'static> {
        Principal {
            name: "user/ada",
            permissions: Permissions::new(roles, &[]),
            sso_labels: &[],
            now_ms: 0,
        }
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

    /// A state with the VMs web and db, which belong to different teams.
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

    fn ask<R: Scoped>(roles: &[RoleBinding], request: &R::Request) -> Result<(), Code> {
        check::<R>(&state(), IdentityKind::User, &ada(roles), request).map_err(|fault| fault.code)
    }

    #[test]
    fn cluster_wide_role_must_have_at_least_the_required_rank() {
        let start = StartVmRequest {
            name: "web".into(),
            ..StartVmRequest::default()
        };
        let ask = |has| ask::<rpc::StartVm>(&[role(has, "")], &start);
        assert_eq!(ask(Role::Viewer), Err(Code::Denied));
        for enough in [Role::VmUser, Role::Operator, Role::Admin] {
            assert_eq!(ask(enough), Ok(()));
        }
    }

    #[test]
    fn scoped_role_sees_neither_other_vms_nor_the_cluster() {
        let roles = [role(Role::VmUser, "team=web"), role(Role::Viewer, "team=db")];
        let start = |name: &str| {
            let name = name.to_owned();
            let request_id = String::new();
            ask::<rpc::StartVm>(&roles, &StartVmRequest { request_id, name })
        };
        assert_eq!(start("web"), Ok(()));
        assert_eq!(start("db"), Err(Code::Denied), "it is seen, but not used");
        assert_eq!(start("vm9"), Err(Code::VmNotFound));
        let of_web = [role(Role::Operator, "team=web")];
        let get = |name: &str| {
            let name = name.to_owned();
            ask::<rpc::GetVm>(
                &of_web,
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
        assert_eq!(ask::<rpc::ListVms>(&of_web, &ListVmsRequest::default()), Ok(()));
        assert_eq!(
            ask::<rpc::ListHosts>(&of_web, &ListHostsRequest::default()),
            Err(Code::Denied)
        );
        assert_eq!(
            ask::<rpc::ListVms>(&[], &ListVmsRequest::default()),
            Err(Code::Denied)
        );
    }

    #[test]
    fn a_team_can_neither_scan_a_pool_nor_adopt_from_it() {
        use drover_proto::v1::{AdoptVolumeRequest, ScanPoolRequest};

        let (scan, adopt) = (ScanPoolRequest::default(), AdoptVolumeRequest::default());
        for (label, expected) in [("team=web", Err(Code::Denied)), ("", Ok(()))] {
            let roles = [role(Role::Admin, label)];
            assert_eq!(ask::<rpc::ScanPool>(&roles, &scan), expected);
            assert_eq!(ask::<rpc::AdoptVolume>(&roles, &adopt), expected);
        }
    }

    #[test]
    fn reading_user_data_requires_the_operator_role() {
        let request = GetVmRequest {
            name: "web".into(),
            with_user_data: true,
            ..GetVmRequest::default()
        };
        assert_eq!(
            ask::<rpc::GetVm>(&[role(Role::VmUser, "")], &request),
            Err(Code::Denied)
        );
        assert_eq!(ask::<rpc::GetVm>(&[role(Role::Operator, "")], &request), Ok(()));
    }

    #[test]
    fn update_vm_restricts_the_editable_fields_by_role() {
        let update = |has, priority, labels: &[&str]| {
            let request = UpdateVmRequest {
                request_id: "r1".into(),
                vm: "web".into(),
                memory_target_mib: Some(32),
                priority,
                set_labels: labels.iter().map(|label| (*label).to_owned()).collect(),
                ..UpdateVmRequest::default()
            };
            ask::<rpc::UpdateVm>(&[role(has, "team=web")], &request)
        };
        assert_eq!(update(Role::Viewer, 0, &[]), Err(Code::Denied));
        assert_eq!(update(Role::VmUser, 0, &[]), Ok(()));
        assert_eq!(update(Role::VmUser, 3, &[]), Err(Code::Denied));
        assert_eq!(update(Role::Operator, 3, &["env=test"]), Ok(()));
        assert_eq!(update(Role::Operator, 0, &["team=db"]), Err(Code::Denied));
    }

    #[test]
    fn vm_user_changes_cd_and_next_boot_but_not_persistent_boot_options() {
        let update = |boot, boot_order: &[i32]| {
            let request = UpdateVmRequest {
                vm: "web".into(),
                cdrom: Some("rescue.iso".into()),
                boot_once: Some(2),
                boot,
                boot_order: boot_order.to_vec(),
                ..UpdateVmRequest::default()
            };
            ask::<rpc::UpdateVm>(&[role(Role::VmUser, "team=web")], &request)
        };
        assert_eq!(update(0, &[]), Ok(()));
        assert_eq!(update(2, &[]), Err(Code::Denied));
        assert_eq!(update(0, &[2]), Err(Code::Denied));
    }

    #[test]
    fn create_vm_requires_a_label_in_the_callers_scope() {
        let create = |label: &str| {
            let request = CreateVmRequest {
                spec: Some(labelled("vm1", label)),
                ..CreateVmRequest::default()
            };
            ask::<rpc::CreateVm>(&[role(Role::Operator, "team=web")], &request)
        };
        assert_eq!(create("team=web"), Ok(()));
        assert_eq!(create("team=db"), Err(Code::Denied));
    }

    #[test]
    fn only_controllers_may_call_log_in() {
        let everything = [role(Role::Admin, "")];
        let request = LogInRequest::default();
        assert_eq!(ask::<rpc::LogIn>(&everything, &request), Err(Code::Denied));
        assert_eq!(
            check::<rpc::LogIn>(&state(), IdentityKind::Controller, &ada(&everything), &request),
            Ok(())
        );
    }

    #[test]
    fn denial_names_the_required_and_the_actual_role() {
        let request = ListHostsRequest::default();
        let caller = ada(&[role(Role::Operator, "team=web")]);
        let refused = check::<rpc::ListHosts>(&state(), IdentityKind::User, &caller, &request);
        assert_eq!(
            refused.unwrap_err().message,
            "ListHosts needs the role viewer for the whole cluster; user/ada has operator of VMs with team=web"
        );
    }
}
