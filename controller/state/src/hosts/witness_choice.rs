//! The administrator's choice of witnesses. The leader turns it into a set of witnesses, and then into each host's terms.

use drover_proto::v1::{WitnessChoice, WitnessMode};
use drover_proto::{ApiError, Code};

use crate::fields::{invalid, quoted};
use crate::hosts::terms::has_keeper;
use crate::levels::WITNESS_CHOICE;
use crate::state::State;

const HOSTS_FIELD: &str = "witnesses.hosts";

impl State {
    /// How the witnesses are chosen. Never `Unspecified`.
    pub fn witness_mode(&self) -> WitnessMode {
        match &*self.witness_choice {
            Some(choice) => choice.mode(),
            None if self.feature_level < WITNESS_CHOICE => WitnessMode::Hosts,
            None => WitnessMode::Controllers,
        }
    }

    /// The mode, with the hosts that the administrator has named.
    pub fn witness_choice(&self) -> WitnessChoice {
        (*self.witness_choice)
            .clone()
            .unwrap_or_else(|| of_mode(self.witness_mode()))
    }

    /// Lets a cluster that reaches [`WITNESS_CHOICE`] keep its hosts as witnesses until the default ones work.
    pub(crate) fn inherit_witnesses(&mut self, new_level: u32) {
        let has_hosts = self.witnesses().iter().any(|witness| !witness.is_controller);
        if new_level >= WITNESS_CHOICE && self.witness_choice.is_none() && has_hosts {
            self.witness_choice = Some(of_mode(WitnessMode::Inherited)).into();
        }
    }
}

fn of_mode(mode: WitnessMode) -> WitnessChoice {
    WitnessChoice {
        mode: mode.into(),
        hosts: Vec::new(),
    }
}

/// Validates a requested choice, and sorts its hosts.
pub(crate) fn checked_choice(state: &State, asked: &WitnessChoice) -> Result<WitnessChoice, ApiError> {
    match asked.mode() {
        WitnessMode::Named => {}
        WitnessMode::Unspecified | WitnessMode::Inherited => {
            let message = format!(
                "witnesses.mode must be controllers, hosts, named or none, got {}",
                describe(asked)
            );
            return Err(invalid("witnesses.mode", message));
        }
        mode if asked.hosts.is_empty() => return Ok(of_mode(mode)),
        _ => {
            let message = format!("{HOSTS_FIELD} needs the mode named, got {}", describe(asked));
            return Err(invalid(HOSTS_FIELD, message));
        }
    }
    let mut choice = asked.clone();
    choice.hosts.sort();
    choice.hosts.dedup();
    if choice.hosts.len() != asked.hosts.len() || ![1, 3, 5].contains(&choice.hosts.len()) {
        let message = format!(
            "{HOSTS_FIELD} has {} entries for {} hosts, expected 1, 3 or 5 different hosts",
            asked.hosts.len(),
            choice.hosts.len()
        );
        return Err(invalid(HOSTS_FIELD, message));
    }
    for name in &choice.hosts {
        let Some(host) = state.host(name) else {
            let message = format!("host {} not found", quoted(name));
            return Err(ApiError::new(Code::HostNotFound, message).field(HOSTS_FIELD));
        };
        if !has_keeper(host) {
            let message = format!("{name} cannot be a witness, because it has no keeper; upgrade its agent");
            return Err(invalid(HOSTS_FIELD, message));
        }
    }
    Ok(choice)
}

/// The choice as `ctl cluster set` takes it.
pub(crate) fn describe(choice: &WitnessChoice) -> String {
    match choice.mode() {
        WitnessMode::Named => choice.hosts.join(","),
        mode => mode
            .as_str_name()
            .trim_start_matches("WITNESS_MODE_")
            .to_lowercase(),
    }
}
