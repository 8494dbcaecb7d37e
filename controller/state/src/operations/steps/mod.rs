//! The steps of which operations consist.

mod action;
pub(crate) mod backups;
pub(crate) mod created;
pub(crate) mod restore;
pub(crate) mod snapshot_moves;
pub(crate) mod snapshots;
pub(crate) mod vm_moves;
pub(crate) mod volumes;

use drover_proto::v1::{StepState, StoredStep};

pub use self::action::ProgressSource;
pub(crate) use self::action::{Action, Claim, OwnVms, Status, Work, add_subject, is_temporary};

pub(crate) fn new_step(action: &dyn Action, state: StepState) -> StoredStep {
    StoredStep {
        action: action.name().to_owned(),
        state: state.into(),
        ..StoredStep::default()
    }
}
