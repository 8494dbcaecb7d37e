//! The hold of the feature level, which keeps an upgrade of the controllers reversible.
//!
//! A hold must exist before the first controller is upgraded, and must survive a rollback. So it is stored in a form that
//! older controllers accept, replicate and keep in their snapshots: a disabled user with a reserved name and no roles.

use crate::v1::{CreateUserRequest, DeleteUserRequest, User};

/// The feature level does not rise while a user of this name exists.
pub const USER: &str = "drover-feature-level-hold";

/// Builds the request that pins the feature level. The error `user_exists` means that the level is already pinned.
pub fn hold(request_id: String) -> CreateUserRequest {
    CreateUserRequest {
        request_id,
        user: Some(User {
            name: USER.to_owned(),
            disabled: true,
            ..User::default()
        }),
        ..CreateUserRequest::default()
    }
}

/// Builds the request that unpins the feature level. The error `user_not_found` means that the level is not pinned.
pub fn release(request_id: String) -> DeleteUserRequest {
    DeleteUserRequest {
        request_id,
        name: USER.to_owned(),
    }
}
