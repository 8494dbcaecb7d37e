//! The answer to the dry run of a change.

use std::any::Any;

use drover_proto::v1;
use drover_views::{self as views, DryRunResultView, HeadroomView, SideEffectView};
use serde_json::{Value, json};

use super::change::change_texts;
use crate::failure::Result;
use crate::output::Output;
use crate::side_effects;

/// Prints the changes. In JSON, prints the object that the change would return, with the key `dry_run`.
pub fn print(
    out: Output,
    response: &dyn Any,
    effects: Vec<v1::SideEffect>,
    report: v1::DryRunResponse,
) -> Result<()> {
    let (effects, report) = (SideEffectView::list(effects), DryRunResultView::from(report));
    side_effects::report_expected(&effects);
    let mut result = view_of(response);
    if !effects.is_empty() {
        result["side_effects"] = json!(effects);
    }
    result["dry_run"] = json!(report);
    let mut lines = change_texts(None, &report.changes, report.omitted_changes);
    lines.extend(report.headroom.map(headroom_line));
    lines.push(match report.unchanged {
        true => "dry run: the request would change nothing".to_owned(),
        false => "dry run: the request would be accepted; nothing was changed".to_owned(),
    });
    out.done(&result, &lines.join("\n"))
}

fn headroom_line(headroom: HeadroomView) -> String {
    let failures = match headroom.host_failures {
        1 => "one host".to_owned(),
        count => format!("{count} hosts"),
    };
    match headroom.vms {
        0 => format!("no such VM fits while {failures} may fail"),
        1 => format!("only this VM fits while {failures} may fail"),
        count => {
            let bound = if headroom.at_least { "at least " } else { "" };
            format!("{bound}{count} such VMs fit while {failures} may fail, including this one")
        }
    }
}

/// The JSON object of a change's response; empty for a type that no command with a dry run gets.
fn view_of(response: &dyn Any) -> Value {
    macro_rules! convert {
        ($($message:ident $view:ident),*) => {
            $(if let Some(message) = response.downcast_ref::<v1::$message>() {
                return json!(views::$view::from(message.clone()));
            })*
        };
    }
    convert! {
        BackupPolicy BackupPolicyView, BackupStore BackupStoreView, CephPool CephPoolView, Cluster ClusterView,
        CreatedJoinToken CreatedJoinTokenView, CreatedToken CreatedTokenView, DeletedSilences DeletedSilencesView,
        FirewallPolicy FirewallPolicyView, Host HostView, MaintenanceRun MaintenanceRunView, Migration MigrationView,
        Network NetworkView, NotifyTargetStatus NotifyTargetView, OperationRecord OperationView,
        Publication PublicationView, Quota QuotaView, Revocation RevocationView, Silence SilenceView,
        Snapshot SnapshotView, Token TokenView, TrashChange TrashChangeView, User UserView, Vm VmView, Volume VolumeView
    }
    match response.downcast_ref::<v1::MaintenanceScheduleChange>() {
        Some(change) => json!(views::ScheduledMaintenanceView::from(change.schedule.clone())),
        None => json!({}),
    }
}
