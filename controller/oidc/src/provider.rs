//! The two steps of a log-in: redirecting the browser to the provider, and verifying its callback.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use openidconnect::core::{
    CoreAuthenticationFlow, CoreClient, CoreClientAuthMethod, CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm, CoreJwsSigningAlgorithm, CoreProviderMetadata, CoreTokenResponse,
};
use openidconnect::url::{Url, form_urlencoded};
use openidconnect::{
    AdditionalClaims, AuthType, AuthorizationCode, ClientId, ClientSecret, CsrfToken, EndpointMaybeSet,
    EndpointNotSet, EndpointSet, IssuerUrl, Nonce, OAuth2TokenResponse, PkceCodeChallenge, PkceCodeVerifier,
    RedirectUrl, RequestTokenError, Scope, TokenResponse, UserInfoClaims,
};
use rustls::ClientConfig;
use serde::{Deserialize, Serialize};
use serde_json::{Map, Value, json};

use crate::config::Config;
use crate::error::{OidcError, cause};
use crate::http::{Http, is_private};
use crate::person::{ClaimNames, Person};

/// The path to which the provider redirects browsers.
pub const CALLBACK_PATH: &str = "/sso/callback";
/// How long the provider's metadata is cached, so that anonymous requests cannot force constant fetches.
const METADATA_AGE_MAX: Duration = Duration::from_secs(60);

/// Claims that the standard does not define, such as groups.
#[derive(Debug, Serialize, Deserialize)]
struct OtherClaims(Map<String, Value>);

impl AdditionalClaims for OtherClaims {}

type IdToken = openidconnect::IdToken<
    OtherClaims,
    CoreGenderClaim,
    CoreJweContentEncryptionAlgorithm,
    CoreJwsSigningAlgorithm,
>;
type Client = CoreClient<
    EndpointSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointNotSet,
    EndpointMaybeSet,
    EndpointMaybeSet,
>;

/// An identity provider.
pub struct Provider {
    issuer: IssuerUrl,
    client_id: ClientId,
    secret: Option<ClientSecret>,
    callback: Url,
    scopes: Vec<String>,
    claims: ClaimNames,
    http: Http,
    metadata: Mutex<Option<(Instant, CoreProviderMetadata)>>,
}

impl Provider {
    /// Checks the configuration and reads its files, without asking the provider. `tls` trusts `config.ca`.
    ///
    /// # Errors
    /// [`OidcError::Config`].
    pub fn new<Role>(config: &Config<Role>, tls: Arc<ClientConfig>) -> Result<Self, OidcError> {
        let wrong = |field, value: &str, example: &str| OidcError::Config {
            field,
            problem: format!("is {value:?}, expected a URL such as https://{example}"),
        };
        let issuer = IssuerUrl::new(config.issuer.clone())
            .ok()
            .filter(|issuer| is_private(issuer.url()));
        let own = Url::parse(&config.url).ok().filter(|url| url.scheme() == "https");
        let callback = own.and_then(|url| url.join(CALLBACK_PATH).ok());
        Ok(Self {
            issuer: issuer.ok_or_else(|| wrong("issuer", &config.issuer, "id.example.org/realms/main"))?,
            callback: callback.ok_or_else(|| wrong("url", &config.url, "c1.example.org:7443"))?,
            client_id: ClientId::new(config.client_id.clone()),
            secret: config
                .client_secret_file
                .as_deref()
                .map(read_secret)
                .transpose()?,
            scopes: config
                .scopes
                .clone()
                .unwrap_or_else(|| vec!["profile".to_owned()]),
            claims: ClaimNames {
                user: config
                    .user_claim
                    .as_deref()
                    .unwrap_or("preferred_username")
                    .to_owned(),
                groups: config.groups_claim.as_deref().unwrap_or("groups").to_owned(),
                // Keycloak sends groups as paths, and is recognized by `/realms/` in its issuer URL.
                groups_are_paths: config.issuer.contains("/realms/"),
            },
            http: Http::new(tls),
            metadata: Mutex::default(),
        })
    }

    /// `https://name:port` of the controller to which browsers return.
    pub fn own_origin(&self) -> String {
        self.callback.origin().ascii_serialization()
    }

    /// Begins a log-in. Returns the redirect URL and the attempt, a secret that only this browser may have.
    ///
    /// # Errors
    /// [`OidcError::Provider`].
    pub fn begin(&self) -> Result<(String, String), OidcError> {
        let (challenge, verifier) = PkceCodeChallenge::new_random_sha256();
        let scopes = self.scopes.iter().filter(|scope| *scope != "openid");
        let (url, state, nonce) = self
            .client(METADATA_AGE_MAX)?
            .authorize_url(
                CoreAuthenticationFlow::AuthorizationCode,
                CsrfToken::new_random,
                Nonce::new_random,
            )
            .add_scopes(scopes.cloned().map(Scope::new))
            .set_pkce_challenge(challenge)
            .url();
        // A dot is a safe separator, because state, nonce and verifier are all base64url.
        Ok((
            url.into(),
            format!("{}.{}.{}", state.secret(), nonce.secret(), verifier.secret()),
        ))
    }

    /// Completes a log-in from the browser's `attempt` secret and the callback's query.
    ///
    /// # Errors
    /// [`OidcError::Refused`], [`OidcError::Provider`].
    pub fn finish(&self, attempt: &str, query: &str) -> Result<Person, OidcError> {
        let parameter = |name: &str| {
            form_urlencoded::parse(query.as_bytes())
                .find_map(|(key, value)| (key == name).then(|| value.into_owned()))
        };
        let (nonce, verifier) = match attempt.split('.').collect::<Vec<_>>()[..] {
            [state, nonce, verifier] if parameter("state").is_some_and(|returned| returned == state) => {
                (nonce, verifier)
            }
            _ => {
                let message = "this browser did not begin this log-in, or too long ago; log in again";
                return Err(OidcError::Refused(message.to_owned()));
            }
        };
        let code = parameter("code").ok_or_else(|| {
            let why = parameter("error_description").or_else(|| parameter("error"));
            OidcError::Refused(format!(
                "the identity provider refused: {:?}",
                why.unwrap_or_default()
            ))
        })?;
        let client = self.client(METADATA_AGE_MAX)?;
        let exchange = client
            .exchange_code(AuthorizationCode::new(code))
            .map_err(|error| self.failed(&error))?;
        let exchange = exchange.set_pkce_verifier(PkceCodeVerifier::new(verifier.to_owned()));
        let tokens = exchange.request(&self.http).map_err(|error| match error {
            RequestTokenError::ServerResponse(_) => OidcError::Refused(format!(
                "the identity provider refused the code: {}",
                cause(&error)
            )),
            _ => self.failed(&error),
        })?;
        self.verify(&tokens, &Nonce::new(nonce.to_owned()))
    }

    /// Checks signature, issuer, audience, expiry and nonce of the ID token.
    fn verify(&self, tokens: &CoreTokenResponse, nonce: &Nonce) -> Result<Person, OidcError> {
        // Bypass the cache, because providers rotate their keys.
        let client = self.client(Duration::ZERO)?;
        let token = tokens
            .id_token()
            .ok_or_else(|| OidcError::Provider("the identity provider sent no ID token".to_owned()))?;
        let token: IdToken = token.to_string().parse().map_err(|error| self.failed(&error))?;
        // Zitadel lists the project and all its clients as audiences. `azp` then says which client has asked for the token.
        let verifier = client
            .id_token_verifier()
            .set_other_audience_verifier_fn(|_| true);
        let claims = token
            .claims(&verifier, nonce)
            .map_err(|error| OidcError::Refused(format!("invalid ID token: {}", cause(&error))))?;
        let is_shared = claims
            .audiences()
            .iter()
            .any(|audience| **audience != *self.client_id);
        if is_shared && claims.authorized_party() != Some(&self.client_id) {
            return Err(OidcError::Refused(format!(
                "invalid ID token: it has several audiences, and its claim azp is not {:?} (oidc.client_id)",
                self.client_id.as_str()
            )));
        }
        let mut sources = vec![json!(claims)];
        if !self.claims.are_in(&sources[0])
            && let Ok(request) =
                client.user_info(tokens.access_token().clone(), Some(claims.subject().clone()))
        {
            let more: UserInfoClaims<OtherClaims, CoreGenderClaim> =
                request.request(&self.http).map_err(|error| self.failed(&error))?;
            sources.push(json!(more));
        }
        self.claims.read(claims.subject().to_string(), &sources)
    }

    fn client(&self, age_max: Duration) -> Result<Client, OidcError> {
        let kept = || self.metadata.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = kept().clone().filter(|(fetched, _)| fetched.elapsed() < age_max);
        let metadata = match fresh {
            Some((_, metadata)) => metadata,
            None => {
                let found = CoreProviderMetadata::discover(&self.issuer, &self.http)
                    .map_err(|error| self.failed(&error))?;
                *kept() = Some((Instant::now(), found.clone()));
                found
            }
        };
        let auth_type = match metadata.token_endpoint_auth_methods_supported() {
            Some(methods) if !methods.contains(&CoreClientAuthMethod::ClientSecretBasic) => {
                AuthType::RequestBody
            }
            _ => AuthType::BasicAuth,
        };
        let client =
            CoreClient::from_provider_metadata(metadata, self.client_id.clone(), self.secret.clone());
        Ok(client
            .set_auth_type(auth_type)
            .set_redirect_uri(RedirectUrl::from_url(self.callback.clone())))
    }

    fn failed(&self, error: &(dyn std::error::Error + 'static)) -> OidcError {
        let cause = cause(error);
        let remedy = if cause.contains("invalid peer certificate") {
            "; set oidc.ca to a file with the provider's certificate or its CA"
        } else if cause.contains("missing field `keys`") {
            "; the provider publishes no signing key: assign one to this client there"
        } else {
            ""
        };
        OidcError::Provider(format!(
            "identity provider {}: {cause}{remedy}",
            self.issuer.as_str()
        ))
    }
}

fn read_secret(path: &Path) -> Result<ClientSecret, OidcError> {
    let text = std::fs::read_to_string(path).map_err(|error| OidcError::Config {
        field: "client_secret_file",
        problem: format!("is {}: {error}", path.display()),
    })?;
    Ok(ClientSecret::new(
        text.trim_start_matches('\u{feff}').trim().to_owned(),
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn insecure_url_or_missing_file_is_rejected_naming_the_key() {
        let good = json!({"issuer": "https://id.invalid", "client_id": "drover", "url": "https://C1:443/", "roles": {}});
        let tls = ClientConfig::builder_with_provider(Arc::new(rustls::crypto::ring::default_provider()));
        let tls = tls.with_safe_default_protocol_versions().unwrap();
        let tls = Arc::new(
            tls.with_root_certificates(rustls::RootCertStore::empty())
                .with_no_client_auth(),
        );
        let new = |config| {
            Provider::new(
                &serde_json::from_value::<Config<()>>(config).unwrap(),
                tls.clone(),
            )
        };
        assert_eq!(new(good.clone()).unwrap().own_origin(), "https://c1");
        for (key, value) in [
            ("issuer", "http://id.invalid"),
            ("issuer", "http://localhost.invalid"),
            ("url", "c1:7443"),
            ("client_secret_file", "/dev/null/secret"),
        ] {
            let mut config = good.clone();
            config[key] = value.into();
            let message = new(config).err().unwrap().to_string();
            assert!(
                message.starts_with(&format!("oidc.{key} ")) && message.contains(value),
                "{message}"
            );
        }
    }
}
