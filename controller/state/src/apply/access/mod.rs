//! Users, tokens, teams and quotas; the check of the caller, and the audit log. [`crate::access`] has the rules.

mod audit;
mod authorization;
mod join_tokens;
mod kept_volumes;
mod last_admin;
mod publications;
mod publications_in_use;
mod quotas;
mod revocations;
mod saved_volumes;
pub(super) mod templates;
mod users;

pub(super) use self::audit::grants_access;
