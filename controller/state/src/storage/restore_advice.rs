//! Advises a restore without memory if the snapshot's memory is what a host cannot run.

use drover_proto::text::Text;
use drover_proto::v1::{ArgumentKind, MessageArgument, Obstacle, Reason};
use drover_proto::{Code, text};

use crate::levels::DISK_RESTORES;
use crate::state::State;

const ADVICE: &str = "; to boot from the snapshot's disks without its memory, use `ctl vm snapshot restore --disks-only` (REST: `disks_only`)";

/// Adds the advice to the reason why a restore is refused, waits or has failed, if it would help.
pub(crate) fn with_disks_only_advice(state: &State, why: Reason) -> Reason {
    if state.feature_level < DISK_RESTORES || !concerns_memory(&why) {
        return why;
    }
    text![&why, ADVICE].into_reason(&why.code)
}

/// Whether a VMM has rejected the saved state, or placement a host for its CPU or its device model.
fn concerns_memory(why: &Reason) -> bool {
    let is_incompatible = |argument: &MessageArgument| {
        let causes = [Obstacle::CpuFeatures, Obstacle::CpuVendor, Obstacle::OldHost];
        argument.kind() == ArgumentKind::Obstacle && causes.contains(&argument.obstacle())
    };
    why.code == Code::BadState.as_str() || Text::from(why).arguments().iter().any(is_incompatible)
}
