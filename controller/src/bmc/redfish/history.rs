//! Chooses the authentication method, so that a retry after a refusal costs the account only one failed login.
//!
//! | refusals in a row | the next attempt uses |
//! | --- | --- |
//! | none | Basic, and a session if that is refused |
//! | odd | only the method that last worked |
//! | even | only the other one, because the BMC's settings may have changed |

/// The results of the logins with one set of credentials.
#[derive(Debug, Default)]
pub(super) struct History {
    used_session: bool,
    refusals: u32,
}

/// The authentication methods of one attempt.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Attempt {
    Both,
    Basic,
    Session,
}

impl History {
    pub(super) fn attempt(&self) -> Attempt {
        match self.refusals {
            0 => Attempt::Both,
            count if self.used_session == (count % 2 == 1) => Attempt::Session,
            _ => Attempt::Basic,
        }
    }

    pub(super) fn on_accepted(&mut self, used_session: bool) {
        (self.used_session, self.refusals) = (used_session, 0);
    }

    pub(super) fn on_refused(&mut self) {
        self.refusals = self.refusals.wrapping_add(1);
    }
}

#[cfg(test)]
mod tests {
    use super::Attempt::{Basic, Both, Session};
    use super::*;

    #[test]
    fn retries_alternate_and_begin_with_the_method_that_worked() {
        let mut history = History::default();
        for (used_session, expected) in [(false, [Both, Basic, Session]), (true, [Both, Session, Basic])] {
            history.on_accepted(used_session);
            for attempt in expected {
                assert_eq!(history.attempt(), attempt);
                history.on_refused();
            }
        }
    }
}
