//! Authorization rules for users, roles and tokens. `apply::access` changes the state that these rules read.
//!
//! ```text
//!   token ── hash, expiry ──> its user ── not disabled ──> Permissions ── may(role, labels of a VM)
//!                                                           both the user's roles and the token's must allow it
//! ```
//!
//! A caller with a certificate of a user is an administrator: [`Permissions::of_certificate`].
//!
//! [`Principal::check`] compares the permissions with the [`Scope`] of a request.

mod backups;
mod images;
mod lists;
mod permissions;
mod principal;
mod publications;
pub(crate) mod quotas;
mod saved_volumes;
mod scope;
mod secrets;
mod sign_on;
mod targets;
mod teams;
mod tokens;

pub(crate) use backups::{attachment_scope, backups_of, mapped, restore_scope, saved_cd_scope};
pub use images::list_images;
pub use lists::{
    check_audit_filter, check_subject_filter, join_token_without_secrets, list_audit, list_tokens,
    list_users, token_without_secrets, user_without_secrets,
};
pub use permissions::{Permissions, check_roles, still_granted, without_implied};
pub use principal::{Principal, permissions_of};
pub use publications::list_publications;
pub(crate) use publications::{identity_of, is_for, publication_for_client, published};
pub(crate) use saved_volumes::{SavedDisks, not_handed_over};
pub use scope::{Scope, Scoped};
pub(crate) use scope::{cancel_scope, own_clone_scope};
pub(crate) use secrets::id_of;
pub use secrets::{HASH_BYTES, check_secret, hash_secret, new_secret, parse_token, token_text};
pub use sign_on::{name_of_new_user, subject_of};
pub(crate) use targets::holders as volume_holders;
pub use targets::{Target, not_found};
pub(crate) use teams::{team_has_network, team_labels};
pub use tokens::{TokenOwner, check_join_token, check_token, recheck_token, valid_join_token};
