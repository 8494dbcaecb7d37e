//! Tests users, tokens, teams and quotas.

mod audit_values;
pub mod handovers;
pub mod join_tokens;
mod last_admin;
pub mod publications;
mod published_images;
pub mod quotas;
mod revocations;
mod team_volumes;
pub mod users;
