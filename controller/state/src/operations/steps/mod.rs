//! The steps of which operations consist.

mod action;
pub(crate) mod created;
pub(crate) mod restore;
pub(crate) mod snapshots;
pub(crate) mod volumes;

use drover_proto::v1::{StepState, StoredStep};

pub use self::action::ProgressSource;
pub(crate) use self::action::{Action, Claim, OwnVms, Status, Work, add_subject, is_temporary};

const ACTIONS: &[&dyn Action] = &[
    &snapshots::Take,
    &snapshots::Delete,
    &restore::Restore,
    &volumes::Fill,
    &volumes::Move,
    &created::NewVm,
    &created::NewSnapshot,
    &created::NewVolume,
    &created::NewNetwork,
    &created::NewImage,
];

pub(crate) fn action_named(name: &str) -> Option<&'static dyn Action> {
    ACTIONS.iter().copied().find(|action| action.name() == name)
}

pub(crate) fn action_of(step: &StoredStep) -> &'static dyn Action {
    action_named(&step.action).expect("the state has only steps with known actions")
}

pub(crate) fn new_step(action: &dyn Action, state: StepState) -> StoredStep {
    StoredStep {
        action: action.name().to_owned(),
        state: state.into(),
        ..StoredStep::default()
    }
}
