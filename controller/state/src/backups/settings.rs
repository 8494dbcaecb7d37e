//! Validates backup stores and policies, and builds the credentials for backup workers.

use std::fmt::Write;

use drover_proto::text::Text;
use drover_proto::v1::{
    AddBackupStoreRequest, BackupCredentials, BackupPolicy, BackupRetention, BackupStore, FreezePolicy,
    RepositoryAccess, StoreAccess, StoredBackupPolicy, StoredBackupStore,
};
use drover_proto::{ApiError, Code, text};
use ring::hmac;

use crate::fields::{self, check_range, invalid, listed, quoted};
use crate::levels::BACKUPS;
use crate::limits::{
    BACKUP_CA_BYTES_MAX, BACKUP_CONCURRENCY, BACKUP_CONCURRENCY_MAX, BACKUP_DAYS_MAX, BACKUP_KEPT_MAX,
    BACKUP_STORES_MAX, BACKUP_TIMES_MAX, BACKUP_VERIFY_DAYS_MAX, BANDWIDTH_MIB_S_MAX,
};
use crate::requests::labels::check_labels;
use crate::state::State;
use crate::state::backups::{policy_of, store_of};

/// Weekday names in a policy's schedule, starting with Monday.
pub const WEEKDAYS: [&str; 7] = ["mon", "tue", "wed", "thu", "fri", "sat", "sun"];
/// Hexadecimal digits of a recovery key.
const KEY_DIGITS: usize = 64;
/// Hexadecimal digits of a recovery key's fingerprint.
const KEY_ID_DIGITS: usize = 16;

impl State {
    /// All backup stores, sorted by name, without their secrets.
    pub fn backup_stores(&self) -> impl Iterator<Item = &BackupStore> {
        self.backups.stores.values().map(store_of)
    }

    /// The store with its secrets. An empty name means the only store.
    ///
    /// # Errors
    /// `backup_not_found` or `invalid_argument` for `field`.
    pub fn backup_store(&self, field: &str, name: &str) -> Result<&StoredBackupStore, ApiError> {
        let stores = &self.backups.stores;
        if name.is_empty() && stores.len() > 1 {
            let names: Vec<String> = stores.keys().cloned().collect();
            let message = format!(
                "the cluster has several backup stores ({}): choose one with `--store NAME` (REST: `store`)",
                listed(&names)
            );
            return Err(invalid(field, message));
        }
        let (found, message) = match name {
            "" => (
                stores.values().next(),
                "the cluster has no backup store; add one with `ctl backup store add`".to_owned(),
            ),
            _ => (
                stores.get(name),
                format!(
                    "backup store {} not found; see `ctl backup store list`",
                    quoted(name)
                ),
            ),
        };
        found.ok_or_else(|| ApiError::new(Code::BackupNotFound, message).field(field))
    }

    /// All backup policies, sorted by name.
    pub fn backup_policies(&self) -> impl Iterator<Item = &StoredBackupPolicy> {
        self.backups.policies.values()
    }
}

/// Checks that the feature level allows backups. The leader may propose a command just before it raises the level.
pub(crate) fn check_enabled(state: &State) -> Result<(), ApiError> {
    let level = state.feature_level();
    if level >= BACKUPS {
        return Ok(());
    }
    let message =
        format!("backups need feature level {BACKUPS}, but the cluster has {level}; upgrade all controllers");
    Err(ApiError::new(Code::ProtocolVersion, message))
}

/// Validates the request and returns the resulting store.
///
/// # Errors
/// `invalid_argument`, `backup_name_taken`, `backup_not_found`, `protocol_version`, `store_refused`. No message
/// contains a secret.
pub fn checked_store(state: &State, request: &AddBackupStoreRequest) -> Result<StoredBackupStore, ApiError> {
    check_enabled(state)?;
    let mut store = request.store.clone().unwrap_or_default();
    let name = store.name.clone();
    fields::name("store.name", &name)?;
    let known = match request.replace {
        true => state.backup_store("store.name", &name)?.clone(),
        false if state.backups.stores.contains_key(&name) => {
            let message = format!("backup store {name} already exists; choose another name, or change it");
            return Err(ApiError::new(Code::BackupNameTaken, message).field("store.name"));
        }
        false if state.backups.stores.len() >= BACKUP_STORES_MAX => {
            let message =
                format!("the cluster has {BACKUP_STORES_MAX} backup stores, the maximum: remove one first");
            return Err(invalid("store.name", message));
        }
        false => StoredBackupStore::default(),
    };
    let credentials = request.credentials.clone().or(known.credentials);
    check_location(&store, &credentials.clone().unwrap_or_default())?;
    let url = store.url.trim_end_matches('/');
    let is_same = |other: &&BackupStore| other.name != name && other.url.trim_end_matches('/') == url;
    if let Some(other) = state.backup_stores().find(is_same) {
        let message = format!("backup store {} has this URL already; use that store", other.name);
        return Err(ApiError::new(Code::BackupNameTaken, message).field("store.url"));
    }
    if store.concurrency == 0 {
        store.concurrency = BACKUP_CONCURRENCY;
    }
    let minutes = u64::from(store.cluster_backup_minutes);
    check_maxima(&[
        (
            "store.concurrency",
            store.concurrency.into(),
            BACKUP_CONCURRENCY_MAX,
        ),
        (
            "store.bandwidth_mib_s",
            store.bandwidth_mib_s,
            BANDWIDTH_MIB_S_MAX,
        ),
        (
            "store.object_lock_days",
            store.object_lock_days.into(),
            BACKUP_DAYS_MAX,
        ),
        ("store.cluster_backup_minutes", minutes, BACKUP_DAYS_MAX * 24 * 60),
    ])?;
    let recovery_key = match request.recovery_key.as_str() {
        "" => known.recovery_key,
        key => key.to_ascii_lowercase(),
    };
    if recovery_key.len() != KEY_DIGITS || !recovery_key.bytes().all(|byte| byte.is_ascii_hexdigit()) {
        let message = format!(
            "recovery_key must be {KEY_DIGITS} hexadecimal digits; use the file that `--new-key` has written"
        );
        return Err(invalid("recovery_key", message));
    }
    let before = known.store.unwrap_or_default();
    let read_only = store.read_only.or(before.read_only).filter(|is_set| *is_set);
    let store = BackupStore {
        key_id: key_id(&recovery_key),
        created_ms: before.created_ms,
        cluster_backup_ms: before.cluster_backup_ms,
        cluster_backup_failure: before
            .cluster_backup_failure
            .filter(|_| minutes > 0 && read_only.is_none()),
        read_only,
        expire_deleted_days: store
            .expire_deleted_days
            .or(before.expire_deleted_days)
            .filter(|days| *days > 0),
        total_bandwidth_kib_s: store
            .total_bandwidth_kib_s
            .or(before.total_bandwidth_kib_s)
            .filter(|limit| *limit > 0),
        failure: None,
        usage: None,
        warnings: Vec::new(),
        ..store
    };
    check_options(state, &store)?;
    Ok(StoredBackupStore {
        store: Some(store),
        credentials,
        recovery_key,
    })
}

/// Checks the optional settings, and that nothing relies on writes or deletions that the store does not allow.
fn check_options(state: &State, store: &BackupStore) -> Result<(), ApiError> {
    check_maxima(&[
        (
            "store.expire_deleted_days",
            store.expire_deleted_days().into(),
            BACKUP_DAYS_MAX,
        ),
        (
            "store.total_bandwidth_kib_s",
            store.total_bandwidth_kib_s(),
            BANDWIDTH_MIB_S_MAX * 1024,
        ),
    ])?;
    let writers = [
        (store.object_lock_days, "Object Lock", "--object-lock-days"),
        (store.expire_deleted_days(), "expiry", "--expire-deleted-days"),
    ];
    if store.read_only()
        && !state
            .backups
            .store(&store.name)
            .is_some_and(BackupStore::read_only)
        && let Some((_, what, option)) = writers.into_iter().find(|(days, ..)| *days > 0)
    {
        let message = format!(
            "backup store {} cannot become read-only, because {what} needs writes; turn it off with `{option} 0`",
            store.name
        );
        return Err(ApiError::new(Code::StoreRefused, message).field("store.read_only"));
    }
    if store.object_lock_days > 0 {
        check_writable("store.object_lock_days", store, "renew Object Lock")?;
    }
    if store.expire_deleted_days() > 0 {
        check_prunable("store.expire_deleted_days", store, "expire backups")?;
    }
    let mut policies = state.backup_policies().map(policy_of);
    if store.read_only()
        && let Some(user) = policies.find(|policy| policy.store == store.name && !policy.paused)
    {
        let message = format!(
            "backup store {} cannot become read-only, because policy {} uses it; pause or delete the policy first",
            store.name, user.name
        );
        return Err(ApiError::new(Code::StoreRefused, message).field("store.read_only"));
    }
    Ok(())
}

/// Refuses `action`, such as "take backups", in a read-only store.
pub(crate) fn check_writable(field: &str, store: &BackupStore, action: &str) -> Result<(), ApiError> {
    if !store.read_only() {
        return Ok(());
    }
    let name = &store.name;
    let message = format!(
        "cannot {action} in the read-only backup store {name}; `ctl backup store set {name} --no-read-only` allows writes"
    );
    Err(ApiError::new(Code::StoreRefused, message).field(field))
}

/// Refuses `action` in a store that the cluster does not prune.
pub(crate) fn check_prunable(field: &str, store: &BackupStore, action: &str) -> Result<(), ApiError> {
    if !store.append_only {
        return check_writable(field, store, action);
    }
    let message = format!(
        "cannot {action} in the append-only backup store {}: its owner decides what is kept, with `restic forget --prune`",
        store.name
    );
    Err(ApiError::new(Code::StoreRefused, message).field(field))
}

fn check_maxima(values: &[(&str, u64, u64)]) -> Result<(), ApiError> {
    let mut values = values.iter();
    values.try_for_each(|&(field, value, max)| check_range(field, value, 0..=max))
}

fn key_id(key: &str) -> String {
    let hash = blake3::hash(format!("backup key id/{key}").as_bytes());
    hash.to_hex()[..KEY_ID_DIGITS].to_owned()
}

/// Validates the store's location. Errors omit the URL, because an invalid URL may contain a password.
fn check_location(store: &BackupStore, credentials: &BackupCredentials) -> Result<(), ApiError> {
    let url = store.url.as_str();
    fields::text("store.url", url)?;
    let (scheme, rest) = url.split_once(':').unwrap_or_default();
    let server = rest.strip_prefix("https://").or(rest.strip_prefix("http://"));
    let is_valid = match (scheme, server) {
        ("s3" | "rest", Some(server)) => {
            let (host, path) = server.split_once('/').unwrap_or((server, ""));
            let is_plain = |byte: u8| byte.is_ascii_graphic() && !b"@?#".contains(&byte);
            let has_bucket = scheme != "s3" || !path.is_empty() && !path.starts_with('/');
            !host.is_empty() && has_bucket && server.bytes().all(is_plain)
        }
        _ => url.starts_with('/') && !url.contains(char::is_control),
    };
    if !is_valid || url.split('/').any(|part| part == "..") {
        let message = "store.url is invalid: expected an absolute path, s3:https://HOST/BUCKET[/PREFIX] or rest:https://HOST[/PREFIX], without credentials";
        return Err(invalid("store.url", message.to_owned()));
    }
    for (field, value) in [
        ("credentials.user", &credentials.user),
        ("credentials.secret", &credentials.secret),
        ("credentials.region", &credentials.region),
    ] {
        fields::text(field, value)?;
        if value.contains(char::is_control) {
            return Err(invalid(
                field,
                format!("{field} contains a control character; remove it"),
            ));
        }
    }
    if scheme == "s3" && (credentials.user.is_empty() || credentials.secret.is_empty()) {
        let message =
            "an S3 store needs an access key and a secret key: specify them with `--credentials FILE`";
        return Err(invalid("credentials", message.to_owned()));
    }
    if scheme != "s3" && store.object_lock_days > 0 {
        let message = "store.object_lock_days is only possible for an S3 store; omit it";
        return Err(invalid("store.object_lock_days", message.to_owned()));
    }
    if store.ca_pem.len() > BACKUP_CA_BYTES_MAX {
        let message = format!(
            "store.ca_pem has {} bytes, at most {BACKUP_CA_BYTES_MAX} are allowed",
            store.ca_pem.len()
        );
        return Err(invalid("store.ca_pem", message));
    }
    Ok(())
}

/// The minutes since midnight of a time such as "02:00".
pub fn minutes_of(time: &str) -> Option<u16> {
    let (hour, minute) = time.split_once(':')?;
    let number = |digits: &str, limit: u16| {
        let is_plain = digits.len() == 2 && digits.bytes().all(|byte| byte.is_ascii_digit());
        digits
            .parse::<u16>()
            .ok()
            .filter(|number| is_plain && *number < limit)
    };
    Some(number(hour, 24)? * 60 + number(minute, 60)?)
}

/// The number of backups that each rule of a retention keeps.
pub(crate) fn kept_counts(keep: BackupRetention) -> [u32; 6] {
    [
        keep.last,
        keep.hourly,
        keep.daily,
        keep.weekly,
        keep.monthly,
        keep.yearly,
    ]
}

/// Validates a policy and fills in its defaults. Whether its time zone exists is for the leader to check.
pub(crate) fn checked_policy(state: &State, asked: Option<&BackupPolicy>) -> Result<BackupPolicy, ApiError> {
    let mut policy = asked.cloned().unwrap_or_default();
    fields::name("policy.name", &policy.name)?;
    let store = store_of(state.backup_store("policy.store", &policy.store)?);
    policy.store.clone_from(&store.name);
    if !policy.paused {
        check_writable("policy.store", store, "take backups")?;
    }
    check_labels("policy.labels", &mut policy.labels)?;
    check_schedule(&mut policy)?;
    check_freeze("policy.freeze", policy.freeze)?;
    let counts = kept_counts(policy.keep.unwrap_or_default());
    check_maxima(&counts.map(|count| ("policy.keep", u64::from(count), BACKUP_KEPT_MAX)))?;
    check_maxima(&[
        (
            "policy.concurrency",
            policy.concurrency.into(),
            BACKUP_CONCURRENCY_MAX,
        ),
        (
            "policy.bandwidth_mib_s",
            policy.bandwidth_mib_s,
            BANDWIDTH_MIB_S_MAX,
        ),
        (
            "policy.verify_days",
            policy.verify_days.into(),
            BACKUP_VERIFY_DAYS_MAX,
        ),
        ("policy.audit_days", policy.audit_days.into(), BACKUP_DAYS_MAX),
    ])?;
    (policy.created_ms, policy.last_run_ms, policy.next_run_ms) = (0, 0, 0);
    policy.vm_count = None;
    Ok(policy)
}

fn check_schedule(policy: &mut BackupPolicy) -> Result<(), ApiError> {
    if let Some(time) = policy.times.iter().find(|time| minutes_of(time).is_none()) {
        let message = format!(
            "invalid time {} in policy.times: expected 00:00 to 23:59",
            quoted(time)
        );
        return Err(invalid("policy.times", message));
    }
    policy.times.sort_unstable();
    policy.times.dedup();
    if !(1..=BACKUP_TIMES_MAX).contains(&policy.times.len()) {
        let message = format!(
            "policy.times has {} times, expected 1 to {BACKUP_TIMES_MAX}, such as 02:00",
            policy.times.len()
        );
        return Err(invalid("policy.times", message));
    }
    policy.days = checked_days("policy.days", &policy.days)?;
    if policy.time_zone.is_empty() {
        "UTC".clone_into(&mut policy.time_zone);
    }
    fields::text("policy.time_zone", &policy.time_zone)
}

/// The days of the week in their order, each once.
pub(crate) fn checked_days(field: &str, days: &[String]) -> Result<Vec<String>, ApiError> {
    if let Some(day) = days.iter().find(|day| !WEEKDAYS.contains(&day.as_str())) {
        let message = format!(
            "invalid day {} in {field}: expected one of {}",
            quoted(day),
            WEEKDAYS.join(", ")
        );
        return Err(invalid(field, message));
    }
    let all = WEEKDAYS.into_iter().map(str::to_owned);
    Ok(all.filter(|day| days.contains(day)).collect())
}

pub(crate) fn check_freeze(field: &str, freeze: i32) -> Result<(), ApiError> {
    if FreezePolicy::try_from(freeze).is_ok() {
        return Ok(());
    }
    let message = format!("{field} must be 0 (auto), 1 (require) or 2 (never), got {freeze}");
    Err(invalid(field, message))
}

/// The settings and credentials with which a worker accesses the store.
pub fn store_access(stored: &StoredBackupStore) -> StoreAccess {
    let store = stored.store.clone().unwrap_or_default();
    StoreAccess {
        bandwidth_mib_s: store.bandwidth_mib_s,
        store: Some(BackupStore {
            created_ms: 0,
            cluster_backup_ms: 0,
            cluster_backup_failure: None,
            failure: None,
            usage: None,
            warnings: Vec::new(),
            ..store
        }),
        credentials: stored.credentials.clone(),
    }
}

/// Access to the repositories in `folder`. The password is HMAC-SHA256(recovery key, last component of `folder`).
pub fn repository_access(stored: &StoredBackupStore, folder: String) -> RepositoryAccess {
    let key = hmac::Key::new(hmac::HMAC_SHA256, stored.recovery_key.as_bytes());
    let last = folder.rsplit('/').next().unwrap_or_default();
    let mut password = String::new();
    for byte in hmac::sign(&key, last.as_bytes()).as_ref() {
        let _ = write!(password, "{byte:02x}");
    }
    RepositoryAccess { folder, password }
}

/// Prepares a job's or worker's error for display. Teams see only a summary: the text may name a server or folder.
pub fn store_fault(store: &str, fault: ApiError) -> ApiError {
    let summary = match fault.code {
        // These errors name only the VM or its backup.
        Code::BackupProtected
        | Code::VmState
        | Code::VmStopped
        | Code::MigrationActive
        | Code::SnapshotActive
        | Code::DeviceMissing
        | Code::NoDriver
        | Code::PortClosed => return fault,
        Code::StoreUnreachable | Code::StoreRefused | Code::StoreFull | Code::StoreUnsuitable => {
            format!("backup store {store} cannot be used")
        }
        Code::BackupNotFound => format!("the backup was not found in store {store}"),
        Code::BackupDamaged => format!("data in backup store {store} is damaged"),
        Code::RepositoryLocked => format!("the repository in backup store {store} is locked"),
        Code::BackupInterrupted => "the job was interrupted".to_owned(),
        _ => format!("the work with backup store {store} has failed"),
    };
    let words = Text::by_administrator(Text::from(&fault).full());
    ApiError::typed(fault.code, text![summary, ": ", words])
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn worker_error_text_is_hidden_from_teams() {
        let words = "cannot read /srv/backups/vms";
        for code in [
            Code::StoreFull,
            Code::BackupDamaged,
            Code::BackupNotFound,
            Code::RepositoryLocked,
            Code::BackupInterrupted,
            Code::InvalidArgument,
            Code::Internal,
        ] {
            let fault = store_fault("far", ApiError::new(code, words));
            let text = Text::from(&fault);
            let arguments = text.arguments().iter();
            let hidden: Vec<_> = arguments
                .map(|it| (it.kind(), &text.full()[it.bytes()]))
                .collect();
            assert_eq!(fault.code, code);
            assert_eq!(
                hidden,
                [(drover_proto::v1::ArgumentKind::AdministratorText, words)]
            );
        }
    }

    /// RFC 4231, test case 2.
    #[test]
    fn repository_password_is_hmac_of_folder_name() {
        let stored = StoredBackupStore {
            recovery_key: "Jefe".into(),
            ..StoredBackupStore::default()
        };
        assert_eq!(
            repository_access(&stored, "vms/what do ya want for nothing?".into()).password,
            "5bdcc146bf60754e6a042426089575c75a003f089d2739839dec58b964ec3843"
        );
    }

    #[test]
    fn time_parser_accepts_only_hh_mm() {
        assert_eq!(["00:00", "23:59"].map(minutes_of), [Some(0), Some(1_439)]);
        for bad in ["", "2:00", "24:00", "02:60", "+2:00", "02:00:00", "0é:0"] {
            assert_eq!(minutes_of(bad), None, "{bad}");
        }
    }
}
