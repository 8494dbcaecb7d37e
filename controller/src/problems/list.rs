//! The list of problems at one moment.

use std::collections::{BTreeMap, BTreeSet};

use drover_proto::text::Text;
use drover_proto::v1::Problem;

/// The current problems.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct ProblemList {
    /// Unplanned problems first, then by severity, kind and start time.
    pub problems: Vec<Problem>,
    /// Number of problems that are left out, because their kind has too many.
    pub(crate) omitted: usize,
    /// The problems that teams may see.
    pub(crate) of_vms: Vec<VmProblem>,
    /// The kinds and subjects whose sources have not reported, or whose problems may be left out.
    pub(super) unknown_kinds: BTreeSet<&'static str>,
    pub(super) unknown_subjects: BTreeSet<String>,
    /// By kind, the subjects whose problem a listed one has superseded.
    pub(super) superseded: BTreeMap<&'static str, BTreeSet<String>>,
}

/// What is needed to show the problem of a VM to its team.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct VmProblem {
    /// The position in [`ProblemList::problems`].
    pub(crate) index: usize,
    pub(crate) uuid: String,
    /// `Problem.detail` with its arguments, and its error code.
    pub(crate) detail: Text,
    pub(crate) code: String,
}

impl ProblemList {
    /// Whether the absence of this problem means its end. It does not while a new leader lacks the reports, or while another
    /// problem has superseded it.
    pub fn is_known(&self, kind: &str, subject: &str) -> bool {
        let is_superseded = (self.superseded.get(kind)).is_some_and(|subjects| subjects.contains(subject));
        !is_superseded && !self.unknown_kinds.contains(kind) && !self.unknown_subjects.contains(subject)
    }
}
