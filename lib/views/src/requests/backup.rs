//! The requests about backups. The cluster replaces a store or a policy as a whole, so a change is applied here to the
//! one that the cluster has.

use drover_proto::{ApiError, Code, v1};
use serde::Deserialize;
use utoipa::ToSchema;

use super::invalid;
use crate::snapshot::FreezePolicy;

/// Default of the minutes between two backups of the cluster's state.
const CLUSTER_BACKUP_MINUTES: u32 = 60;
/// Default of the days between two verifications, and between two audits.
const CHECK_DAYS: u32 = 30;

/// The settings of a backup store. In a change, an absent field keeps its value.
// No `Debug`: it contains secrets.
#[derive(Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupStoreSettings {
    /// An absolute path, `s3:https://HOST/BUCKET/PREFIX` or `rest:https://HOST/PREFIX`. Required for a new store.
    pub url: Option<String>,
    /// Credentials for the server. Answers never include them.
    pub credentials: Option<BackupStoreCredentials>,
    /// Recovery key: 64 random hexadecimal digits. Required for a new store. Answers never include it.
    #[schema(write_only)]
    pub recovery_key: Option<String>,
    /// Certificates to trust for the server, in PEM. Default, or empty: those of the system.
    pub ca_pem: Option<String>,
    /// Whether the server refuses deletions, so that its owner prunes instead of the cluster. Default: false.
    pub append_only: Option<bool>,
    /// Days for which S3 Object Lock protects the files of each kept backup. Default, or 0: no lock.
    pub object_lock_days: Option<u32>,
    /// Maximum number of jobs that use the store at a time, 1 to 256. Default: 8.
    pub concurrency: Option<u32>,
    /// Bandwidth limit of each job, in MiB/s. Default, or 0: none.
    pub bandwidth_mib_s: Option<u64>,
    /// Minutes between two backups of the cluster's state; 0 for none. Default: 60.
    pub cluster_backup_minutes: Option<u32>,
    /// Whether the cluster writes nothing to the store, and only lists, verifies and restores. Default: false.
    pub read_only: Option<bool>,
    /// Days for which backups are kept after their VM was deleted in this cluster. Default, or 0: they never expire.
    pub expire_deleted_days: Option<u32>,
    /// Bandwidth limit of all jobs but restores together, in KiB/s. Default, or 0: none.
    pub total_bandwidth_kib_s: Option<u64>,
    /// Refuse a URL that has no store yet, instead of creating one. Applies only to this request. Default: false.
    pub must_exist: Option<bool>,
}

/// The credentials for the server of a backup store.
// No `Debug`: it contains a secret.
#[derive(Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupStoreCredentials {
    /// ID of the S3 access key, or name of the REST server's user.
    pub user: String,
    /// Secret key or password.
    #[schema(write_only)]
    pub secret: String,
    /// Region of the S3 bucket. Default: the store's current region, or else `us-east-1`.
    pub region: Option<String>,
}

impl BackupStoreSettings {
    /// The request that adds the store `name`. Fails if a required field is absent.
    pub fn create(self, name: String) -> Result<v1::AddBackupStoreRequest, ApiError> {
        require("url", self.url.is_some())?;
        require("recovery_key", self.recovery_key.is_some())?;
        let defaults = v1::BackupStore {
            name,
            cluster_backup_minutes: CLUSTER_BACKUP_MINUTES,
            ..Default::default()
        };
        Ok(self.request(defaults, false))
    }

    /// The request that changes the store `name`. Fails if it is not among `stores`.
    pub fn change(
        self,
        name: &str,
        stores: Vec<v1::BackupStore>,
    ) -> Result<v1::AddBackupStoreRequest, ApiError> {
        let old = stores.into_iter().find(|store| store.name == name);
        Ok(self.request(old.ok_or_else(|| not_found("store", name))?, true))
    }

    fn request(self, old: v1::BackupStore, replace: bool) -> v1::AddBackupStoreRequest {
        let Self {
            url,
            credentials,
            recovery_key,
            ca_pem,
            append_only,
            object_lock_days,
            concurrency,
            bandwidth_mib_s,
            cluster_backup_minutes,
            read_only,
            expire_deleted_days,
            total_bandwidth_kib_s,
            must_exist,
        } = self;
        // The fields that the cluster sets stay empty, so that a retry sends the same request.
        let store = v1::BackupStore {
            name: old.name,
            url: url.unwrap_or(old.url),
            ca_pem: ca_pem.unwrap_or(old.ca_pem),
            append_only: append_only.unwrap_or(old.append_only),
            object_lock_days: object_lock_days.unwrap_or(old.object_lock_days),
            concurrency: concurrency.unwrap_or(old.concurrency),
            bandwidth_mib_s: bandwidth_mib_s.unwrap_or(old.bandwidth_mib_s),
            cluster_backup_minutes: cluster_backup_minutes.unwrap_or(old.cluster_backup_minutes),
            // The cluster keeps these settings if they are absent.
            read_only,
            expire_deleted_days,
            total_bandwidth_kib_s,
            ..Default::default()
        };
        v1::AddBackupStoreRequest {
            request_id: String::new(),
            store: Some(store),
            credentials: credentials.map(|given| v1::BackupCredentials {
                user: given.user,
                secret: given.secret,
                region: given.region.unwrap_or_default(),
            }),
            recovery_key: recovery_key.unwrap_or_default(),
            replace,
            must_exist: must_exist.unwrap_or(false),
        }
    }
}

/// The settings of a backup policy. In a change, an absent field keeps its value.
#[derive(Debug, Default, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
#[schema(example = json!({"store": "far", "labels": ["env=prod"], "times": ["02:00"], "keep": {"daily": 7}}))]
pub struct BackupPolicySettings {
    /// Name of the store that gets the backups. Required for a new policy.
    pub store: Option<String>,
    /// Labels that a VM must all have. Default, or empty: all VMs.
    pub labels: Option<Vec<String>>,
    /// Times of day, such as `02:00`. Required for a new policy.
    pub times: Option<Vec<String>>,
    /// Days of the week, `mon` to `sun`. Default, or empty: every day.
    pub days: Option<Vec<String>>,
    /// Time zone, such as `Europe/Berlin`. Default: `UTC`.
    pub time_zone: Option<String>,
    /// Backups to keep; replaces all earlier counts. Required for a new policy.
    pub keep: Option<BackupRetention>,
    /// Whether the guest agent freezes the guest's file systems. Default: `auto`.
    pub freeze: Option<FreezePolicy>,
    /// Maximum number of its backups at a time. Default, or 0: only the store's limit applies.
    pub concurrency: Option<u32>,
    /// Bandwidth limit of each backup, in MiB/s. Default, or 0: only the store's limit applies.
    pub bandwidth_mib_s: Option<u64>,
    /// Days in which verification reads each repository once; 0 for never. Default: 30.
    pub verify_days: Option<u32>,
    /// Days between two full reads that check the tracking of changed blocks; 0 for never. Default: 30.
    pub audit_days: Option<u32>,
    /// Whether the policy is paused. Default: false.
    pub paused: Option<bool>,
}

/// The backups to keep of each VM. An absent count is 0, and periods without a backup do not count.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Deserialize, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct BackupRetention {
    /// Number of newest backups.
    pub last: Option<u32>,
    /// Number of hours of which the newest backup is kept.
    pub hourly: Option<u32>,
    /// Number of days of which the newest backup is kept.
    pub daily: Option<u32>,
    /// Number of weeks of which the newest backup is kept.
    pub weekly: Option<u32>,
    /// Number of months of which the newest backup is kept.
    pub monthly: Option<u32>,
    /// Number of years of which the newest backup is kept.
    pub yearly: Option<u32>,
}

impl From<BackupRetention> for v1::BackupRetention {
    fn from(keep: BackupRetention) -> Self {
        Self {
            last: keep.last.unwrap_or(0),
            hourly: keep.hourly.unwrap_or(0),
            daily: keep.daily.unwrap_or(0),
            weekly: keep.weekly.unwrap_or(0),
            monthly: keep.monthly.unwrap_or(0),
            yearly: keep.yearly.unwrap_or(0),
        }
    }
}

impl BackupPolicySettings {
    /// The request that creates the policy `name`. Fails if a required field is absent.
    pub fn create(self, name: String) -> Result<v1::SetBackupPolicyRequest, ApiError> {
        require("store", self.store.is_some())?;
        require("times", self.times.is_some())?;
        require("keep", self.keep.is_some())?;
        let defaults = v1::BackupPolicy {
            name,
            verify_days: CHECK_DAYS,
            audit_days: CHECK_DAYS,
            ..Default::default()
        };
        self.request(defaults, false)
    }

    /// The request that changes the policy `name`. Fails if it is not among `policies`.
    pub fn change(
        self,
        name: &str,
        policies: Vec<v1::BackupPolicy>,
    ) -> Result<v1::SetBackupPolicyRequest, ApiError> {
        let old = policies.into_iter().find(|policy| policy.name == name);
        self.request(old.ok_or_else(|| not_found("policy", name))?, true)
    }

    fn request(self, old: v1::BackupPolicy, replace: bool) -> Result<v1::SetBackupPolicyRequest, ApiError> {
        let Self {
            store,
            labels,
            times,
            days,
            time_zone,
            keep,
            freeze,
            concurrency,
            bandwidth_mib_s,
            verify_days,
            audit_days,
            paused,
        } = self;
        if time_zone.as_deref() == Some("") {
            let message = "time_zone is empty, expected one such as Europe/Berlin or UTC";
            return Err(invalid("time_zone", message));
        }
        let mut times = times.unwrap_or(old.times);
        times.sort();
        times.dedup();
        let policy = v1::BackupPolicy {
            name: old.name,
            store: store.unwrap_or(old.store),
            labels: labels.unwrap_or(old.labels),
            times,
            days: days.unwrap_or(old.days),
            time_zone: time_zone.unwrap_or(old.time_zone),
            keep: keep.map(v1::BackupRetention::from).or(old.keep),
            freeze: freeze.map_or(old.freeze, |given| FreezePolicy::number(Some(given))),
            concurrency: concurrency.unwrap_or(old.concurrency),
            bandwidth_mib_s: bandwidth_mib_s.unwrap_or(old.bandwidth_mib_s),
            verify_days: verify_days.unwrap_or(old.verify_days),
            audit_days: audit_days.unwrap_or(old.audit_days),
            paused: paused.unwrap_or(old.paused),
            ..Default::default()
        };
        Ok(v1::SetBackupPolicyRequest {
            request_id: String::new(),
            policy: Some(policy),
            replace,
        })
    }
}

fn require(field: &str, is_present: bool) -> Result<(), ApiError> {
    match is_present {
        true => Ok(()),
        false => Err(invalid(field, format!("missing field `{field}`"))),
    }
}

fn not_found(kind: &str, name: &str) -> ApiError {
    ApiError::new(Code::BackupNotFound, format!("backup {kind} {name:?} not found")).field("name")
}
