//! Sets and deletes silences. The leader has checked that the subject and the kind exist, because only it has the problems.

use drover_proto::v1::{CommandResponse, DeleteSilencesRequest, DeletedSilences, SetSilenceRequest, Silence};
use drover_proto::{ApiError, Code};

use crate::apply::{Applied, Tx, applied};
use crate::event_kind;
use crate::fields::{check_size, invalid, quoted};
use crate::limits::{SILENCE_MS_MAX, SILENCE_TEXT_BYTES_MAX, SILENCES_MAX};
use crate::notifications::silences::key_of;
use crate::notifications::targets::check_enabled;

impl Tx<'_> {
    pub(crate) fn set_silence(&mut self, request: &SetSilenceRequest) -> Applied {
        check_enabled(self.state)?;
        check_request(request)?;
        let silence = Silence {
            subject: request.subject.clone(),
            kind: request.kind.clone(),
            until_ms: self.now_ms.saturating_add(request.duration_ms),
            comment: request.comment.clone(),
            created_by: self.caller.to_owned(),
            side_effects: Vec::new(),
        };
        let is_other = |other: &&Silence| other.subject != silence.subject || other.kind != silence.kind;
        if self.state.silences(self.now_ms).filter(is_other).count() >= SILENCES_MAX {
            let message = format!(
                "the cluster has {SILENCES_MAX} silences, the maximum: end some with `ctl alert unsilence`"
            );
            return Err(invalid("subject", message));
        }
        self.drop_expired_silences();
        self.state.silences.insert(key_of(&silence), silence.clone());
        // The event is the cluster's, because teams see those of their VMs but no silences.
        let minutes = request.duration_ms.div_ceil(60_000);
        let message = format!("{} silenced {} for {minutes} min", self.caller, covered(&silence));
        self.cluster_event(event_kind!("cluster.silence"), message);
        Ok(CommandResponse {
            silence: Some(silence),
            ..applied()
        })
    }

    pub(crate) fn delete_silences(&mut self, request: &DeleteSilencesRequest) -> Applied {
        check_enabled(self.state)?;
        let is_selected = |silence: &&Silence| {
            silence.subject == request.subject
                && request.kind.as_ref().is_none_or(|kind| *kind == silence.kind)
        };
        let silences: Vec<Silence> = self
            .state
            .silences(self.now_ms)
            .filter(is_selected)
            .cloned()
            .collect();
        if silences.is_empty() {
            let which = if request.kind.is_some() {
                " of this kind"
            } else {
                ""
            };
            let message = format!(
                "{} has no silence{which}; see `ctl alert silences`",
                quoted(&request.subject)
            );
            return Err(ApiError::new(Code::SilenceNotFound, message).field("subject"));
        }
        self.drop_expired_silences();
        for silence in &silences {
            self.state.silences.remove(&key_of(silence));
            let message = format!("{} ended the silence of {}", self.caller, covered(silence));
            self.cluster_event(event_kind!("cluster.silence"), message);
        }
        Ok(CommandResponse {
            deleted_silences: Some(DeletedSilences {
                silences,
                side_effects: Vec::new(),
            }),
            ..applied()
        })
    }

    fn drop_expired_silences(&mut self) {
        let now_ms = self.now_ms;
        self.state.silences.retain(|_, silence| silence.until_ms > now_ms);
    }
}

fn check_request(request: &SetSilenceRequest) -> Result<(), ApiError> {
    for (field, value) in [
        ("subject", &request.subject),
        ("kind", &request.kind),
        ("comment", &request.comment),
    ] {
        check_size(field, value.len(), "bytes", SILENCE_TEXT_BYTES_MAX)?;
        if value.contains(char::is_control) {
            return Err(invalid(
                field,
                format!("{field} contains a control character; remove it"),
            ));
        }
    }
    if !(1..=SILENCE_MS_MAX).contains(&request.duration_ms) {
        let message = format!(
            "duration_ms is {}, expected 1 to {SILENCE_MS_MAX} ({} days)",
            request.duration_ms,
            SILENCE_MS_MAX / 86_400_000
        );
        return Err(invalid("duration_ms", message));
    }
    Ok(())
}

/// What the silence covers, such as "host_down of host/host3".
fn covered(silence: &Silence) -> String {
    match silence.kind.as_str() {
        "" => silence.subject.clone(),
        kind => format!("{kind} of {}", silence.subject),
    }
}
