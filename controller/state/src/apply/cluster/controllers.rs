//! Controllers that may join. openraft's log holds the membership itself; this records who may join it, and with which
//! id.
//!
//! ```text
//!   added ── joins with its data folder ──> learner ── has caught up ──> voter; the member that it replaces is removed
//! ```
//!
//! An id is given once and belongs to one data folder. A member that returns with another folder has forgotten its
//! votes, so it must be admitted again.

use std::net::SocketAddr;

use drover_proto::v1::{
    AddControllerRequest, AdmitController, AwaitedController, CommandResponse, ForgetController,
};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{self, invalid, quoted};
use crate::limits::{CONTROLLERS_AWAITED_MAX, TEXT_BYTES_MAX};
use crate::notifications::EventKind;
use crate::state::State;

impl State {
    /// Controllers that were admitted and do not vote yet, by id.
    pub fn awaited_controllers(&self) -> impl Iterator<Item = &AwaitedController> {
        self.awaited_controllers.values()
    }

    /// The id with which a controller with this new data folder may join.
    ///
    /// # Errors
    /// `denied`: it was not admitted.
    pub fn may_join(&self, name: &str, installation: &str) -> Result<u64, ApiError> {
        // Search the newest record first, because a controller that has joined may itself have been replaced.
        let mut awaited = self.awaited_controllers.values().rev();
        let is_it = |awaited: &&AwaitedController| {
            awaited.name == name && (awaited.installation.is_empty() || awaited.installation == installation)
        };
        awaited.find(is_it).map(|awaited| awaited.id).ok_or_else(|| {
            let message = format!(
                "controller {name} is not part of this cluster: use `ctl controller replace {name}` if it was a member, or `ctl controller add {name}` if it is new"
            );
            ApiError::new(Code::Denied, message).field("name")
        })
    }
}

impl Tx<'_> {
    pub(crate) fn add_controller(&mut self, asked: &AddControllerRequest) -> Applied {
        fields::name("name", &asked.name)?;
        let reachable = |addr: &SocketAddr| !addr.ip().is_unspecified() && addr.port() != 0;
        if !asked.addr.parse().is_ok_and(|addr| reachable(&addr)) {
            let message = format!(
                "invalid addr {}: expected the address at which other controllers reach it, such as 10.0.0.4:7001",
                quoted(&asked.addr)
            );
            return Err(invalid("addr", message));
        }
        // The same controller was added before and has not joined yet: update its record.
        let same =
            |awaited: &&AwaitedController| awaited.name == asked.name && awaited.installation.is_empty();
        let again = self
            .state
            .awaited_controllers()
            .find(same)
            .map(|awaited| awaited.id);
        let last = self.state.last_controller.max(asked.members_to);
        let id = again.unwrap_or(last + 1);
        if again.is_none() && self.state.awaited_controllers.len() >= CONTROLLERS_AWAITED_MAX {
            let message = format!(
                "{CONTROLLERS_AWAITED_MAX} controllers have not joined yet: remove some with `ctl controller remove`"
            );
            return Err(invalid("name", message));
        }
        let awaited = AwaitedController {
            id,
            name: asked.name.clone(),
            addr: asked.addr.clone(),
            replaces: asked.replaces_id,
            installation: String::new(),
        };
        self.state.last_controller = last.max(id);
        self.state.awaited_controllers.insert(id, awaited.clone());
        if asked.replaces != asked.name {
            self.note_leaving(&asked.replaces);
        }
        let instead = match asked.replaces.as_str() {
            "" => String::new(),
            replaced => format!(" in place of {replaced}"),
        };
        let message = format!("{} added the controller {}{instead}", self.caller, asked.name);
        self.controller_event(event_kind!("controller.awaited"), &asked.name, message);
        Ok(awaited_response(awaited))
    }

    pub(crate) fn admit_controller(&mut self, asked: &AdmitController) -> Applied {
        if asked.installation.is_empty() || asked.installation.len() > TEXT_BYTES_MAX {
            return Err(invalid(
                "installation",
                "installation must not be empty or too long".to_owned(),
            ));
        }
        let id = self.state.may_join(&asked.name, &asked.installation)?;
        let awaited = self.state.awaited_controllers.get_mut(&id);
        let awaited = awaited.expect("it was just found");
        let is_new = awaited.installation.is_empty();
        awaited.installation.clone_from(&asked.installation);
        let response = awaited_response(awaited.clone());
        if is_new {
            let message = format!("controller {} has joined and is catching up", asked.name);
            self.controller_event(event_kind!("controller.joining"), &asked.name, message);
        }
        Ok(response)
    }

    pub(crate) fn forget_controller(&mut self, asked: &ForgetController) -> Applied {
        self.state.last_controller = self.state.last_controller.max(asked.id);
        self.note_leaving(&asked.name);
        if let Some(awaited) = self.state.awaited_controllers.remove(&asked.id) {
            self.controller_event(
                event_kind!("controller.settled"),
                &awaited.name,
                asked.message.clone(),
            );
        }
        Ok(applied())
    }

    fn controller_event(&mut self, kind: EventKind, name: &str, message: String) {
        self.event(kind, format!("controller/{name}"), message);
    }
}

fn awaited_response(awaited: AwaitedController) -> CommandResponse {
    CommandResponse {
        awaited: Some(awaited),
        ..applied()
    }
}
