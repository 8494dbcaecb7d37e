//! The key `oidc` of a controller's configuration.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use serde::Deserialize;

/// An identity provider, and the roles of its groups.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Config<Role> {
    /// The provider's URL, exactly as in its tokens.
    pub issuer: String,
    /// Earlier URLs of the same provider. Users who first logged in under one of them keep their accounts.
    #[serde(default)]
    pub former_issuers: Vec<String>,
    /// The id that the provider has given to Drover.
    pub client_id: String,
    /// A file with the client secret; absent: a public client.
    pub client_secret_file: Option<PathBuf>,
    /// The provider's certificate or its CA, PEM; absent: the CAs of the system.
    pub ca: Option<PathBuf>,
    /// The URL at which browsers reach this controller.
    pub url: String,
    /// The claim with the user's name; absent: `preferred_username`.
    pub user_claim: Option<String>,
    /// The claim with the user's groups; absent: `groups`.
    pub groups_claim: Option<String>,
    /// Scopes to request in addition to `openid`. Default: `profile`.
    pub scopes: Option<Vec<String>>,
    /// Roles by group.
    pub roles: BTreeMap<String, Vec<Role>>,
}

impl<Role> Config<Role> {
    /// Returns the configuration with relative paths resolved against `folder`.
    pub fn resolve(mut self, folder: &Path) -> Self {
        for path in [&mut self.client_secret_file, &mut self.ca].into_iter().flatten() {
            *path = folder.join(&*path);
        }
        self
    }
}
