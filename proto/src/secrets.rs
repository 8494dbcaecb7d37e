//! `Debug` implementations that keep secrets out of logs.
//!
//! build/main.rs lists the same messages, so that prost does not derive `Debug` for them.

use std::fmt;

use crate::v1;

/// Shows only these fields of a message.
macro_rules! show_only {
    ($($message:ident { $($field:ident),+ })+) => {
        $(impl fmt::Debug for v1::$message {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                f.debug_struct(stringify!($message))
                    $(.field(stringify!($field), &self.$field))+
                    .finish_non_exhaustive()
            }
        })+
    };
}

show_only! {
    AddBackupStoreRequest { request_id, store, replace }
    Authority { key_id }
    Backup { cluster_id, made_ms, applied }
    BackupCredentials { region }
    BmcLogin { host }
    CallCephRequest { action, pool, fsid, osds, name }
    CephClient { fsid, monitors, pool }
    CephIdentity { fsid, network }
    ChangePasswordRequest { request_id }
    ChangeUserRequest { request_id, name, set_roles, roles, disabled }
    CreateJoinTokenRequest { request_id, valid_ms, uses }
    CreateToken { token, valid_ms }
    CreateTokenRequest { request_id, token, valid_ms }
    CreateUserRequest { request_id, user }
    CreatedJoinToken { token }
    CreatedToken { token }
    GuestCrash { kind, at_ms, host, epoch, current }
    JoinClusterRequest { token_id, name, controller_addr }
    JoinToken { id, created_ms, expires_ms, uses_left }
    LogInRequest { request_id, name, from }
    NotifyCredentials { username }
    NotifyTarget { name, format, severity, heartbeat_ms, smtp_server }
    RepositoryAccess { folder }
    RestoreClusterRequest { request_id, offset, total }
    SendKeysRequest { request_id, vm, layout, delay_ms }
    SetHostBmcRequest { request_id, name, url }
    SetNotifyTargetRequest { request_id, name, replace }
    StoredBackupStore { store }
    Token { id, user, description, roles, created_ms, expires_ms, session }
    User { name, roles, has_password, disabled, created_ms }
}

/// Shows only sizes, because the content may include secrets.
impl fmt::Debug for v1::CloudInit {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CloudInit")
            .field("user_data_bytes", &self.user_data.len())
            .field("hostname", &self.hostname)
            .field("ssh_keys", &self.ssh_keys.len())
            .field("network_config_bytes", &self.network_config.len())
            .finish()
    }
}

/// Hides the content, which may include secrets, as for [`v1::CloudInit`].
impl fmt::Debug for v1::CloudSeed {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("CloudSeed")
            .field("user_data_bytes", &self.user_data.len())
            .field("meta_data_bytes", &self.meta_data.len())
            .field("network_config_bytes", &self.network_config.len())
            .finish()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_debug_output_contains_a_secret() {
        const SECRET: &str = "hunter2";
        let text = || SECRET.to_owned();
        let bytes = || SECRET.as_bytes().to_vec();
        let user = v1::User {
            name: "ann".into(),
            password_hash: text(),
            ..Default::default()
        };
        let token = v1::Token {
            id: "t1".into(),
            secret_hash: bytes(),
            ..Default::default()
        };
        let join_token = v1::JoinToken {
            id: "j1".into(),
            secret_hash: bytes(),
            ..Default::default()
        };
        let messages: [&dyn fmt::Debug; 19] = [
            &v1::CallCephRequest {
                maintenance_key: text(),
                ..Default::default()
            },
            &v1::CephClient {
                key: text(),
                ..Default::default()
            },
            &v1::CephIdentity {
                admin_key: text(),
                ..Default::default()
            },
            &v1::CreateUserRequest {
                user: Some(user.clone()),
                password: text(),
                ..Default::default()
            },
            &v1::ChangePasswordRequest {
                current_password: text(),
                new_password: text(),
                ..Default::default()
            },
            &v1::ChangeUserRequest {
                password: Some(text()),
                password_hash: text(),
                replaced_hash: text(),
                ..Default::default()
            },
            &v1::CreateToken {
                token: Some(token.clone()),
                password_hash: text(),
                ..Default::default()
            },
            &v1::CreateTokenRequest {
                token: Some(token.clone()),
                secret: text(),
                ..Default::default()
            },
            &v1::CreatedToken {
                token: Some(token.clone()),
                text: text(),
                ..Default::default()
            },
            &v1::CreateJoinTokenRequest {
                secret: text(),
                ..Default::default()
            },
            &v1::CreatedJoinToken {
                token: Some(join_token.clone()),
                text: text(),
                ..Default::default()
            },
            &v1::LogInRequest {
                name: "ann".into(),
                password: text(),
                secret: text(),
                ..Default::default()
            },
            &v1::RestoreClusterRequest {
                data: bytes(),
                ..Default::default()
            },
            &v1::Backup {
                state: bytes(),
                ..Default::default()
            },
            &v1::StateSnapshot {
                users: vec![user],
                tokens: vec![token],
                join_tokens: vec![join_token],
                ..Default::default()
            },
            &v1::StoredBackupStore {
                credentials: Some(v1::BackupCredentials {
                    secret: text(),
                    ..Default::default()
                }),
                recovery_key: text(),
                ..Default::default()
            },
            &v1::StoredNotifyTarget {
                target: Some(v1::NotifyTarget {
                    url: text(),
                    ..Default::default()
                }),
                credentials: Some(v1::NotifyCredentials {
                    username: "ann".into(),
                    password: text(),
                    token: text(),
                }),
                created_ms: 1,
            },
            &v1::SetNotifyTargetRequest {
                url: Some(text()),
                ..Default::default()
            },
            &v1::SetHostBmcRequest {
                password: text(),
                ..Default::default()
            },
        ];
        for message in messages {
            let shown = format!("{message:?}");
            assert!(
                !shown.contains(SECRET) && !shown.contains("104, 117, 110"),
                "{shown}"
            );
        }
    }
}
