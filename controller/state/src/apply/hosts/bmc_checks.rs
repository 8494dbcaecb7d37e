//! Records the periodic checks of whether a BMC could switch its host off.

use drover_proto::ApiError;
use drover_proto::v1::{BmcLogin, NoteBmcCheck};
use prost::Message;

use super::bmc_identity::changed_bmc_system;
use crate::apply::{Applied, Tx, bounded};
use crate::event_kind;
use crate::levels::BMC_RETRIES;
use crate::scheduling::fencing::is_lost;
use crate::state::State;
use crate::state::digest::digest;

/// The URL and credentials of a host's BMC.
#[derive(Clone, Debug, PartialEq)]
pub struct BmcAccess {
    /// The URL of the BMC.
    pub url: String,
    /// The credentials, with the host's name.
    pub login: BmcLogin,
}

impl BmcAccess {
    /// Builds the command that records the result of a check made with these credentials.
    pub fn note(&self, problem: Option<ApiError>, login_rejected: bool) -> NoteBmcCheck {
        NoteBmcCheck {
            host: self.login.host.clone(),
            login_digest: self.digest(),
            problem: problem.map(|problem| bounded(&problem.into())),
            login_rejected,
            refusal_unconfirmed: false,
            system: None,
        }
    }

    fn digest(&self) -> u64 {
        digest(&[self.url.as_bytes(), &self.login.encode_to_vec()].concat())
    }
}

/// The URL and credentials of the host's BMC, or `None` if it has no BMC.
pub fn bmc_access(state: &State, host: &str) -> Option<BmcAccess> {
    Some(BmcAccess {
        url: state.host(host)?.bmc.as_ref()?.url.clone(),
        login: state.bmc_logins.get(host)?.clone(),
    })
}

impl Tx<'_> {
    pub(crate) fn note_bmc_check(&mut self, note: &NoteBmcCheck) -> Applied {
        let name = &note.host;
        let is_current =
            bmc_access(self.state, name).is_some_and(|access| access.digest() == note.login_digest);
        let retries = self.state.feature_level >= BMC_RETRIES;
        let Some(bmc) = self.known_host("host", name)?.bmc.as_mut().filter(|_| is_current) else {
            return Ok(self.host_response(name));
        };
        let problem = note.problem.as_ref().map(bounded);
        let was_rejected = std::mem::replace(&mut bmc.login_rejected, note.login_rejected);
        bmc.refusal_unconfirmed = note.refusal_unconfirmed;
        let works_again = retries && was_rejected && !note.login_rejected && problem.is_none();
        // A login that works again has the same effect on a failed switch-off as one that is set again.
        let repeats_switch_off = works_again && bmc.switching_off_ms == 0 && bmc.problem.take().is_some();
        if let Some(system) = note
            .system
            .as_ref()
            .and_then(|system| changed_bmc_system(bmc, system))
        {
            bmc.system = Some(system);
        }
        if std::mem::replace(&mut bmc.check_problem, problem.clone()) != problem {
            let (kind, message) = match problem {
                Some(why) => (
                    event_kind!("host.bmc_unusable"),
                    format!(
                        "{name} could not be switched off if it were lost: {}",
                        why.message
                    ),
                ),
                None => (
                    event_kind!("host.bmc_usable"),
                    format!("the BMC of {name} works again"),
                ),
            };
            self.host_event(kind, name, message);
        }
        if note.system.is_some() {
            self.compare_bmcs();
        }
        if repeats_switch_off && self.state.host(name).is_some_and(is_lost) {
            self.schedule_switch_off(name);
        }
        Ok(self.host_response(name))
    }
}
