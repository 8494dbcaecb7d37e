//! The handler that lists the current problems.

use std::collections::BTreeSet;

use drover_proto::ApiError;
use drover_proto::v1::{ListProblemsRequest, ListProblemsResponse, Problem, ProblemKindTitle, Role};

use super::problem_task::renew;
use crate::api::Shared;
use crate::api::auth::access::Reader;
use crate::api::auth::visible::Visible;
use crate::problems::{self, ProblemList};

pub(crate) fn list(
    api: &Shared,
    _: &ListProblemsRequest,
    reader: &Reader,
) -> Result<ListProblemsResponse, ApiError> {
    let (list, leads) = renew(&api.consensus, &api.memory);
    let sees_all = reader.permissions.may(Role::Viewer, None);
    let shown = match sees_all {
        true => list.problems.clone(),
        false => api
            .consensus
            .read(|state| of_team(&list, &Visible::new(state, &reader.permissions))),
    };
    let incomplete = match (leads, list.omitted) {
        (true, 0) => String::new(),
        (true, omitted) if sees_all => format!("{omitted} further problems of the listed kinds are left out"),
        (true, _) => "the cluster has more problems than it lists".to_owned(),
        (false, _) => format!(
            "this list is from controller {}; only the leader knows the problems of controllers, witnesses, pools and Ceph",
            api.consensus.me().name
        ),
    };
    let names: BTreeSet<&str> = shown.iter().map(|problem| problem.kind.as_str()).collect();
    let kinds = (names.into_iter().filter_map(problems::kind))
        .map(|kind| ProblemKindTitle {
            kind: kind.name.to_owned(),
            plural: kind.plural.to_owned(),
        })
        .collect();
    Ok(ListProblemsResponse {
        problems: shown,
        kinds,
        incomplete,
    })
}

/// The problems of the caller's VMs, without references to other problems.
fn of_team(list: &ProblemList, visible: &Visible<'_>) -> Vec<Problem> {
    let own = list.of_vms.iter().filter_map(|of_vm| {
        let problem = &list.problems[of_vm.index];
        let name = problem.subject.strip_prefix("vm/")?;
        visible.has_vm_with(name, &of_vm.uuid).then(|| Problem {
            detail: visible.render(&of_vm.code, &of_vm.detail),
            caused_by: String::new(),
            ..problem.clone()
        })
    });
    own.collect()
}
