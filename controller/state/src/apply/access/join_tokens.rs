//! Manages the join tokens with which new hosts and controllers enter the cluster.

use drover_proto::revocation::CONTROLLER;
use drover_proto::v1::{CommandResponse, CreateJoinToken, Host, HostState, JoinToken, UseJoinToken};
use drover_proto::{ApiError, Code};

use super::users::validity;
use crate::access::{join_token_without_secrets, valid_join_token};
use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{self, invalid};
use crate::levels::HOST_DATA;
use crate::limits::{JOIN_TOKEN_MS, JOIN_TOKEN_MS_MAX, JOIN_TOKEN_USES_MAX, JOIN_TOKENS_MAX};
use crate::storage::host_data::data_on;

impl Tx<'_> {
    pub(crate) fn create_join_token(&mut self, create: &CreateJoinToken) -> Applied {
        let asked = create.token.clone().unwrap_or_default();
        let valid_ms = validity(create.valid_ms, JOIN_TOKEN_MS, JOIN_TOKEN_MS_MAX)?;
        if asked.uses_left > JOIN_TOKEN_USES_MAX {
            let message = format!(
                "uses is {}, at most {JOIN_TOKEN_USES_MAX} are allowed",
                asked.uses_left
            );
            return Err(invalid("uses", message));
        }
        let token = JoinToken {
            id: self.new_id(&asked.secret_hash)?,
            created_ms: self.now_ms,
            expires_ms: self.now_ms.saturating_add(valid_ms),
            uses_left: asked.uses_left.max(1),
            joined: Vec::new(),
            ..asked
        };
        let now_ms = self.now_ms;
        let tokens = &mut self.state.join_tokens;
        let usable = |token: &JoinToken| token.expires_ms > now_ms && token.uses_left > 0;
        if tokens.values().filter(|token| usable(token)).count() >= JOIN_TOKENS_MAX {
            let message =
                format!("there are {JOIN_TOKENS_MAX} join tokens, the maximum: wait until some have expired");
            return Err(invalid("uses", message));
        }
        // Used tokens are kept while there is space, so that machines can retry their join.
        tokens.retain(|_, token| token.expires_ms > now_ms);
        if tokens.len() >= JOIN_TOKENS_MAX {
            tokens.retain(|_, token| usable(token));
        }
        tokens.insert(token.id.clone(), token.clone());
        Ok(join_response(&token))
    }

    /// Rejects a name that is in use: a certificate with that name would allow impersonating the other machine.
    fn check_name_free(&self, name: &str, as_controller: bool) -> Result<(), ApiError> {
        let since_ms = self.state.removed_ms(name).unwrap_or_default();
        let mut tokens = self
            .state
            .join_tokens
            .values()
            .filter(|token| token.created_ms > since_ms && token.expires_ms > self.now_ms);
        // `RemoveHostRequest.keep_record` frees the name until the host is up again.
        let is_awaited = |host: &Host| {
            self.state.feature_level >= HOST_DATA
                && host.state() == HostState::Down
                && since_ms >= host.changed_ms
        };
        let remedy = if self.state.host(name).is_some_and(|host| !is_awaited(host)) {
            match self.state.feature_level >= HOST_DATA && !data_on(self.state, name).is_empty() {
                true => format!("host remove {name} --keep-record"),
                false => format!("host remove {name}"),
            }
        } else if as_controller
            && self
                .state
                .awaited_controllers()
                .any(|awaited| awaited.name == name)
        {
            format!("controller remove {name}")
        } else if let Some(token) = tokens.find(|token| token.joined.iter().any(|other| other.name == name)) {
            format!("token revoke {}", token.id)
        } else {
            return Ok(());
        };
        let message = format!(
            "the name {name} is taken by another machine; choose another with --name, or `ctl {remedy}` and use a new token"
        );
        Err(ApiError::new(Code::HostNameTaken, message).field("name"))
    }

    pub(crate) fn use_join_token(&mut self, used: &UseJoinToken) -> Applied {
        let mut token = valid_join_token(self.state, &used.id, self.now_ms)?.clone();
        let machine = used.machine.clone().unwrap_or_default();
        let name = machine.name.clone();
        fields::name("name", &name)?;
        let refused = |why: String| {
            let message = format!(
                "join token {} {why}; create another one with `ctl cluster join-token`",
                used.id
            );
            Err(ApiError::new(Code::Unauthenticated, message))
        };
        // Check revocations too, because a controller with a revoked certificate may still have its join token.
        let revoked = self.state.revocations().get(&format!("{CONTROLLER}{name}"));
        let revoked_ms = revoked.filter(|_| token.controller).map(|entry| entry.revoked_ms);
        if self.state.removed_ms(&name).max(revoked_ms) >= Some(token.created_ms) {
            return refused(format!("is older than the removal of {name}"));
        }
        if token.joined.contains(&machine) {
            return Ok(join_response(&token));
        }
        if token.uses_left == 0 {
            return refused("was used as often as it allows".to_owned());
        }
        self.check_name_free(&name, used.controller.is_some())?;
        let (kind, role) = match &used.controller {
            Some(_) if !token.controller => return refused("is only for hosts".to_owned()),
            Some(controller) => {
                self.add_controller(controller)?;
                (event_kind!("controller.joined"), "controller")
            }
            None => (event_kind!("host.joined"), "host"),
        };
        token.uses_left -= 1;
        token.joined.push(machine);
        let response = join_response(&token);
        self.state.join_tokens.insert(used.id.clone(), token);
        let message = format!("{name} got a certificate with join token {}", used.id);
        self.event(kind, format!("{role}/{name}"), message);
        Ok(response)
    }
}

fn join_response(token: &JoinToken) -> CommandResponse {
    CommandResponse {
        join_token: Some(join_token_without_secrets(token)),
        ..applied()
    }
}
