//! Users, tokens and audit records for responses, without secrets, and the subjects by which lists are filtered.

use drover_proto::ApiError;
use drover_proto::v1::{AuditRecord, JoinToken, ListAuditRequest, ListAuditResponse, Token, User};

use crate::audit::concerns;
use crate::fields::{invalid, quoted};
use crate::limits::AUDIT_PAGE_MAX;
use crate::requests::subjects::{KINDS, SINGLE_SUBJECTS};
use crate::state::State;

impl State {
    /// One user, with the hash of its password.
    pub fn user(&self, name: &str) -> Option<&User> {
        self.users.get(name)
    }

    /// The user with this single sign-on subject.
    pub fn user_of_sso_subject(&self, subject: &str) -> Option<&User> {
        let mut users = self.users.values();
        users.find(|user| !subject.is_empty() && user.sso_subject == subject)
    }

    /// One token by its id, valid or not, with the hash of its secret.
    pub fn token(&self, id: &str) -> Option<&Token> {
        self.tokens.get(id)
    }
}

/// The user without its password hash, for API responses.
pub fn user_without_secrets(user: &User) -> User {
    User {
        has_password: !user.password_hash.is_empty(),
        password_hash: String::new(),
        ..user.clone()
    }
}

/// The token without its secret's hash, for API responses.
pub fn token_without_secrets(token: &Token) -> Token {
    Token {
        secret_hash: Vec::new(),
        ..token.clone()
    }
}

/// The join token without its secrets, for API responses.
pub fn join_token_without_secrets(token: &JoinToken) -> JoinToken {
    JoinToken {
        secret_hash: Vec::new(),
        joined: Vec::new(),
        ..token.clone()
    }
}

/// All users by name.
pub fn list_users(state: &State) -> Vec<User> {
    state.users.values().map(user_without_secrets).collect()
}

/// The tokens of a user, or of all users if `user` is empty, newest first.
pub fn list_tokens(state: &State, user: &str) -> Vec<Token> {
    let of_user = |token: &&Token| user.is_empty() || token.user == user;
    let shown = state.tokens.values().filter(of_user).map(token_without_secrets);
    let mut tokens: Vec<Token> = shown.collect();
    tokens.sort_by(|one, other| (other.created_ms, &one.id).cmp(&(one.created_ms, &other.id)));
    tokens
}

/// Refuses a filter that is neither empty nor `KIND/NAME`. The object need not exist, because its records outlast it.
pub fn check_subject_filter(subject: &str) -> Result<(), ApiError> {
    check_subject(subject, "")
}

/// `alternatives` ends the message of a refusal.
fn check_subject(subject: &str, alternatives: &str) -> Result<(), ApiError> {
    let is_object = subject
        .split_once('/')
        .is_some_and(|(kind, name)| !name.is_empty() && KINDS.split(", ").any(|known| known == kind));
    if subject.is_empty() || is_object {
        return Ok(());
    }
    let message = format!(
        "subject must be KIND/NAME, such as vm/web, got {}; the kinds are {KINDS}{alternatives}",
        quoted(subject)
    );
    Err(invalid("subject", message))
}

/// Like [`check_subject_filter`], but also accepts the subjects without a name that the audit log has, such as `policy`.
pub fn check_audit_filter(subject: &str) -> Result<(), ApiError> {
    if SINGLE_SUBJECTS.split(", ").any(|known| known == subject) {
        return Ok(());
    }
    check_subject(
        subject,
        &format!("; the subjects without a name are {SINGLE_SUBJECTS}"),
    )
}

/// One page of the audit records that match the request.
pub fn list_audit(state: &State, asked: &ListAuditRequest) -> ListAuditResponse {
    let audit = &state.audit;
    let limit = match usize::try_from(asked.limit).unwrap_or(AUDIT_PAGE_MAX) {
        0 => AUDIT_PAGE_MAX,
        limit => limit.min(AUDIT_PAGE_MAX),
    };
    let is_asked = |record: &&AuditRecord| {
        (asked.caller.is_empty() || record.caller == asked.caller)
            && (asked.subject.is_empty() || concerns(record, &asked.subject))
    };
    let records = if let Some(after_seq) = asked.after_seq {
        let after = audit.after(after_seq).filter(is_asked);
        after.take(limit).cloned().collect()
    } else {
        let before = |record: &AuditRecord| asked.before_seq == 0 || record.seq < asked.before_seq;
        let newest = audit
            .values()
            .rev()
            .skip_while(|record| !before(record))
            .filter(is_asked);
        newest.take(limit).cloned().collect()
    };
    let seq_of = |record: Option<&AuditRecord>| record.map_or(0, |record| record.seq);
    ListAuditResponse {
        records,
        first_seq: seq_of(audit.first()),
        last_seq: seq_of(audit.last()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn subject_filter_needs_a_known_kind_and_a_name() {
        for subject in ["", "vm/web", "maintenance/1", "silence/vm/web"] {
            assert!(check_subject_filter(subject).is_ok() && check_audit_filter(subject).is_ok());
        }
        for subject in ["web", "vm", "vm/", "/web", "vms/web"] {
            for result in [check_subject_filter(subject), check_audit_filter(subject)] {
                let fault = result.unwrap_err();
                assert_eq!(fault.field, "subject");
                assert!(fault.message.contains(&format!("vm/web, got {subject:?}")));
            }
        }
        assert!(check_audit_filter("policy").is_ok() && check_subject_filter("policy").is_err());
    }

    #[test]
    #[cfg(debug_assertions)]
    #[should_panic(expected = "add the kind")]
    fn storing_a_subject_of_an_unlisted_kind_fails_a_test() {
        crate::requests::subjects::debug_assert_filterable("gadget/one");
    }

    #[test]
    fn subjects_of_all_commands_can_be_filtered() {
        macro_rules! subjects {
            ($($variant:ident $field:ident,)*) => {
                [$(drover_proto::v1::command::Kind::$variant(Default::default()).subject(),)*]
            };
        }
        let subjects = drover_proto::command_kinds!(subjects);
        for subject in subjects {
            // The names in default commands are empty.
            let subject = subject.replace('/', "/name");
            assert_eq!(check_audit_filter(&subject), Ok(()));
        }
    }

    #[test]
    fn audit_records_are_listed_in_both_directions_and_by_caller_and_subject() {
        let mut state = State::default();
        for seq in 5..=9 {
            let parity = if seq % 2 == 0 { "even" } else { "odd" };
            state.audit.insert(
                seq,
                AuditRecord {
                    seq,
                    caller: format!("user/{parity}"),
                    subject: format!("vm/{seq}"),
                    ..AuditRecord::default()
                },
            );
        }
        let list = |asked: ListAuditRequest| {
            let found = list_audit(&state, &asked);
            assert_eq!((found.first_seq, found.last_seq), (5, 9));
            found.records.iter().map(|record| record.seq).collect::<Vec<_>>()
        };
        let all = ListAuditRequest::default();
        assert_eq!(list(all.clone()), [9, 8, 7, 6, 5]);
        let (after_seq, before_seq, limit) = (Some(6), 8, 2);
        assert_eq!(
            list(ListAuditRequest {
                after_seq,
                ..all.clone()
            }),
            [7, 8, 9]
        );
        assert_eq!(
            list(ListAuditRequest {
                after_seq,
                limit,
                ..all.clone()
            }),
            [7, 8]
        );
        let after_seq = Some(0);
        assert_eq!(
            list(ListAuditRequest {
                after_seq,
                limit,
                ..all.clone()
            }),
            [5, 6],
            "from the oldest on"
        );
        assert_eq!(
            list(ListAuditRequest {
                before_seq,
                limit,
                ..all.clone()
            }),
            [7, 6]
        );
        let caller = "user/even".to_owned();
        assert_eq!(
            list(ListAuditRequest {
                caller,
                ..all.clone()
            }),
            [8, 6]
        );
        let subject = "vm/7".to_owned();
        assert_eq!(list(ListAuditRequest { subject, ..all }), [7]);
        assert_eq!(
            list_audit(&State::default(), &ListAuditRequest::default()),
            ListAuditResponse::default()
        );
    }
}
