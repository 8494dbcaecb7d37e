//! Requests as users make them: REST reads these types from JSON, and `ctl` builds them from its arguments. So their
//! defaults, and the checks that the cluster cannot make, exist once.
//!
//! A conversion destructures its input and names every field of its output, so that a forgotten field is a compile
//! error. It leaves `request_id` empty for the sender.

mod access;
mod backup;
mod drain;
mod firewall;
mod io_limits;
mod keys;
mod labels;
mod maintenance;
mod migration;
mod migration_policy;
mod network;
mod new_migration;
mod nic;
mod notify;
mod operation;
mod pool;
mod publication;
mod quota;
mod rules;
mod vm;
mod vm_change;
mod volume;

use drover_proto::{ApiError, Code};
use serde::{Deserialize, Deserializer};

pub use self::access::{NewJoinToken, NewRole, NewToken, NewUser, PasswordChange, UserChange};
pub use self::backup::{BackupPolicySettings, BackupRetention, BackupStoreCredentials, BackupStoreSettings};
pub use self::drain::Drain;
pub use self::firewall::{FirewallPolicyReplacement, NewFirewallPolicy, NewFirewallRule};
pub use self::io_limits::{DeviceKind, IoLimitsChange};
pub use self::keys::{KeyboardLayout, Keys};
pub use self::labels::LabelChange;
pub use self::maintenance::{MaintenanceOptions, MaintenanceResumption, NewMaintenanceSchedule};
pub use self::migration::MigrationRequest;
pub use self::migration_policy::MigrationPolicyChange;
pub use self::network::{NetworkChange, NewNetwork, NewPortForward};
pub use self::new_migration::NewMigration;
pub use self::nic::NicChange;
pub use self::notify::{ALL_KINDS, NewSilence, NotifyCredentials, NotifyTargetSettings, silence_deletion};
pub use self::operation::{NewClone, NewOperation, OperationFailure, OperationOutcome, copy_options};
pub use self::pool::NewPool;
pub use self::publication::NewPublication;
pub use self::quota::QuotaChange;
pub use self::rules::NewPlacementRule;
pub use self::vm::{NewCloudInit, NewDisk, NewNic, NewVm};
pub use self::vm_change::{CloudInitChange, VmChange};
pub use self::volume::NewVolume;

/// For `#[serde(default, deserialize_with = …)]`: distinguishes `null`, which removes a value, from a missing field.
pub fn present<'de, D, T>(input: D) -> Result<Option<Option<T>>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de>,
{
    Option::deserialize(input).map(Some)
}

/// Reads `null` as the empty value, which removes a setting. Only a missing field is `None`.
fn null_as_empty<'de, D, T>(input: D) -> Result<Option<T>, D::Error>
where
    D: Deserializer<'de>,
    T: Deserialize<'de> + Default,
{
    Ok(Some(Option::<T>::deserialize(input)?.unwrap_or_default()))
}

fn invalid(field: &str, message: impl Into<String>) -> ApiError {
    ApiError::new(Code::InvalidArgument, message).field(field)
}
