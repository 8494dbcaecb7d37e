//! Parses the URL of a store.

use std::path::PathBuf;

use drover_proto::v1::StoreAccess;
use drover_proto::{ApiError, Code};
use percent_encoding::percent_decode_str;
use url::Url;

use super::Title;
use super::layout::{self, Layout};

/// Where a store is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Location {
    /// An absolute path.
    Folder(PathBuf),
    /// An S3 bucket, optionally with a key prefix.
    S3(BucketLocation),
    /// The base URL of the repositories. It ends with a slash.
    Rest(Url),
}

/// A store in S3.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct BucketLocation {
    pub(super) endpoint: Url,
    pub(super) bucket: String,
    /// The key prefix within the bucket: empty, or ending with a slash.
    pub(super) prefix: String,
    pub(crate) region: String,
}

impl Location {
    /// The location of this store.
    ///
    /// # Errors
    /// The URL is invalid. The message does not quote it, because a password may have been put there.
    pub fn of(access: &StoreAccess) -> Result<Self, ApiError> {
        let text = access.store.as_ref().map_or("", |store| &store.url);
        let title = Title::of(access);
        let invalid = || {
            let problem = "has an invalid URL, expected an absolute path, s3:https://HOST/BUCKET[/PREFIX] or \
                           rest:https://HOST[/PREFIX], without credentials";
            title.error(Code::InvalidArgument, problem).field("url")
        };
        if text.starts_with('/') {
            return Ok(Self::Folder(text.into()));
        }
        let (protocol, address) = text.split_once(':').ok_or_else(invalid)?;
        let mut url = Url::parse(address).ok().filter(is_plain).ok_or_else(invalid)?;
        let parts = url.path().split('/').filter(|part| !part.is_empty());
        let path: String = parts.flat_map(|part| [part, "/"]).collect();
        if protocol == "rest" {
            url.set_path(&format!("/{path}"));
            return Ok(Self::Rest(url));
        }
        let path = percent_decode_str(&path).decode_utf8().map_err(|_| invalid())?;
        let (bucket, prefix) = path
            .split_once('/')
            .filter(|_| protocol == "s3")
            .ok_or_else(invalid)?;
        // Require credentials, because restic would otherwise query a cloud metadata service for them.
        let credentials = access.credentials.as_ref();
        let Some(credentials) =
            credentials.filter(|given| !given.user.is_empty() && !given.secret.is_empty())
        else {
            let problem = "has no credentials; S3 needs an access key and a secret key";
            return Err(title.error(Code::StoreRefused, problem).field("credentials"));
        };
        url.set_path("/");
        let region = Some(credentials.region.as_str()).filter(|region| !region.is_empty());
        Ok(Self::S3(BucketLocation {
            endpoint: url,
            bucket: bucket.to_owned(),
            prefix: prefix.to_owned(),
            region: region.unwrap_or("us-east-1").to_owned(),
        }))
    }

    /// A repository as restic names it, without credentials, if the store was created at this location.
    ///
    /// # Errors
    /// `repository` is not a path such as `vms/UUID/1`.
    pub fn for_restic(&self, repository: &str) -> Result<String, ApiError> {
        layout::check_repository(repository)?;
        match self {
            Self::Rest(_) => self.stored_for_restic(&Layout::Flat.stored(repository)),
            _ => self.stored_for_restic(repository),
        }
    }

    /// Like [`Self::for_restic`], for a path in its stored form.
    pub(crate) fn stored_for_restic(&self, repository: &str) -> Result<String, ApiError> {
        layout::check_repository(repository)?;
        Ok(match self {
            Self::Folder(root) => root.join(repository).display().to_string(),
            Self::S3(at) => format!("s3:{}{}/{}{repository}", at.endpoint, at.bucket, at.prefix),
            Self::Rest(base) => format!("rest:{base}{repository}/"),
        })
    }
}

fn is_plain(url: &Url) -> bool {
    matches!(url.scheme(), "http" | "https")
        && url.username().is_empty()
        && url.password().or(url.query()).or(url.fragment()).is_none()
}

#[cfg(test)]
mod tests {
    use drover_proto::v1::{BackupCredentials, BackupStore};
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    fn locate(url: &str, secret: &str) -> Result<String, ApiError> {
        let access = StoreAccess {
            store: Some(BackupStore {
                url: url.to_owned(),
                ..BackupStore::default()
            }),
            credentials: Some(BackupCredentials {
                user: "user".to_owned(),
                secret: secret.to_owned(),
                region: String::new(),
            }),
            bandwidth_mib_s: 0,
        };
        Location::of(&access)?.for_restic("vms/a/1")
    }

    #[test]
    fn each_url_kind_yields_a_restic_repository_location() {
        for (url, repository) in [
            ("/mnt/far/", "/mnt/far/vms/a/1"),
            ("s3:https://s3.test/bucket", "s3:https://s3.test/bucket/vms/a/1"),
            (
                "s3:http://s3.test:9000/bucket//x/y/",
                "s3:http://s3.test:9000/bucket/x/y/vms/a/1",
            ),
            ("rest:https://rest.test", "rest:https://rest.test/vms-a-1/"),
            (
                "rest:https://rest.test/user",
                "rest:https://rest.test/user/vms-a-1/",
            ),
        ] {
            assert_eq!(locate(url, "key").unwrap(), repository);
        }
    }

    #[test]
    fn an_invalid_url_is_refused_without_quoting_it() {
        for url in [
            "",
            "far",
            "s3:https://s3.test",
            "s3:ftp://s3.test/b",
            "rest:https://me:hunter2@rest.test",
            "b2:https://b2.test/b",
        ] {
            let error = locate(url, "key").unwrap_err();
            assert_eq!(error.field, "url", "{url}");
            assert!(!error.message.contains("hunter2"));
        }
    }

    #[test]
    fn s3_needs_credentials() {
        assert_eq!(
            locate("s3:https://s3.test/bucket", "").unwrap_err().field,
            "credentials"
        );
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), ..ProptestConfig::default() })]

        #[test]
        fn arbitrary_url_is_rejected_or_resolves_to_the_repository(url in "(s3|rest):https?://[a-c:@/%.?#é2F]{0,16}") {
            if let Ok(repository) = locate(&url, "key") {
                prop_assert!(repository.ends_with("/vms/a/1") || repository.ends_with("/vms-a-1/"));
            }
        }
    }
}
