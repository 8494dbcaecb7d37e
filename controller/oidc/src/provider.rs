//! The two steps of a log-in: redirecting the browser to the provider, and verifying its callback.

use std::path::Path;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime};

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use openidconnect::http::StatusCode;
use openidconnect::url::{Url, form_urlencoded};
use openidconnect::{ClientSecret, CsrfToken, IssuerUrl, PkceCodeChallenge};
use rustls::ClientConfig;
use serde_json::Value;

use crate::config::Config;
use crate::error::{OidcError, shown};
use crate::http::{Http, is_private, json_object};
use crate::metadata::Metadata;
use crate::person::{ClaimNames, Person};
use crate::token::Verifier;

/// The path to which the provider redirects browsers.
pub const CALLBACK_PATH: &str = "/sso/callback";
/// How long the provider's metadata is cached, so that anonymous requests cannot force constant fetches.
const METADATA_AGE_MAX: Duration = Duration::from_secs(60);

/// Whether `query` is that of the callback for `attempt`, which [`Provider::begin`] has returned.
pub fn is_callback_of(attempt: &str, query: &str) -> bool {
    attempt
        .split_once('.')
        .is_some_and(|(state, _)| parameter(query, "state").as_deref() == Some(state))
}

fn parameter(query: &str, name: &str) -> Option<String> {
    form_urlencoded::parse(query.as_bytes())
        .find_map(|(key, value)| (key == name).then(|| value.into_owned()))
}

/// An identity provider.
pub struct Provider {
    issuer: IssuerUrl,
    client_id: String,
    secret: Option<ClientSecret>,
    callback: Url,
    scopes: Vec<String>,
    claims: ClaimNames,
    http: Http,
    metadata: Mutex<Option<(Instant, Arc<Metadata>)>>,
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
            client_id: config.client_id.clone(),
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
        let (state, nonce) = (CsrfToken::new_random(), CsrfToken::new_random());
        let mut scopes = vec!["openid"];
        scopes.extend(
            self.scopes
                .iter()
                .map(String::as_str)
                .filter(|scope| *scope != "openid"),
        );
        let url = self
            .metadata(METADATA_AGE_MAX)?
            .endpoint("authorization_endpoint");
        let mut url = url.map_err(|problem| self.failed(&problem))?;
        url.query_pairs_mut()
            .append_pair("response_type", "code")
            .append_pair("client_id", &self.client_id)
            .append_pair("redirect_uri", self.callback.as_str())
            .append_pair("scope", &scopes.join(" "))
            .append_pair("state", state.secret())
            .append_pair("nonce", nonce.secret())
            .append_pair("code_challenge", challenge.as_str())
            .append_pair("code_challenge_method", "S256");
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
        let (nonce, code_verifier) = match attempt.split('.').collect::<Vec<_>>()[..] {
            [_, nonce, code_verifier] if is_callback_of(attempt, query) => (nonce, code_verifier),
            _ => {
                let message = "this browser did not begin this log-in, or too long ago; log in again";
                return Err(OidcError::Refused(message.to_owned()));
            }
        };
        let code = parameter(query, "code").ok_or_else(|| {
            let why = parameter(query, "error_description").or_else(|| parameter(query, "error"));
            OidcError::Refused(format!(
                "the identity provider refused: {:?}",
                why.unwrap_or_default()
            ))
        })?;
        let tokens = self.exchange(&code, code_verifier)?;
        let id_token = tokens["id_token"].as_str();
        let id_token = id_token.ok_or_else(|| self.failed("its token endpoint sent no ID token"))?;
        // Bypass the cache, because providers rotate their keys.
        let metadata = self.metadata(Duration::ZERO)?;
        let verifier = Verifier {
            issuer: self.issuer.as_str(),
            client_id: &self.client_id,
            secret: self.secret.as_ref().map(|secret| secret.secret().as_str()),
            metadata: &metadata,
        };
        let (subject, claims) = verifier
            .id_token(id_token, nonce, SystemTime::now())
            .map_err(|problem| OidcError::Refused(format!("invalid ID token: {problem}")))?;
        let (mut sources, mut userinfo_failure) = (vec![claims], None);
        if !self.claims.are_in(&sources) && metadata.has_userinfo() {
            match self.userinfo(&verifier, &tokens, &subject) {
                Ok(more) => sources.push(more),
                Err(problem) => userinfo_failure = Some(problem),
            }
        }
        self.claims.read(subject, &sources, userinfo_failure.as_deref())
    }

    /// Returns the token endpoint's response to `code` (OpenID Connect Core, section 3.1.3).
    fn exchange(&self, code: &str, code_verifier: &str) -> Result<Value, OidcError> {
        let metadata = self.metadata(METADATA_AGE_MAX)?;
        let url = metadata
            .endpoint("token_endpoint")
            .map_err(|problem| self.failed(&problem))?;
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("grant_type", "authorization_code")
            .append_pair("code", code)
            .append_pair("code_verifier", code_verifier)
            .append_pair("redirect_uri", self.callback.as_str());
        let mut authorization = None;
        match &self.secret {
            Some(secret) if metadata.accepts_basic_authentication() => {
                authorization = Some(basic_authorization(&self.client_id, secret.secret()));
            }
            Some(secret) => {
                form.append_pair("client_id", &self.client_id)
                    .append_pair("client_secret", secret.secret());
            }
            None => {
                form.append_pair("client_id", &self.client_id);
            }
        }
        let response = self
            .http
            .call(&url, authorization.as_deref(), Some(form.finish()));
        let response = response.map_err(|problem| self.failed(&problem))?;
        let (status, body) = (
            response.status(),
            json_object(response.body()).unwrap_or_default(),
        );
        // Some providers send their errors with the status 200.
        if !body["error"].is_null() && !body["id_token"].is_string() {
            let why = ["error", "error_description"]
                .into_iter()
                .filter_map(|name| body.get(name));
            return Err(OidcError::Refused(format!(
                "the identity provider refused the code: {}",
                why.map(shown).collect::<Vec<_>>().join(": ")
            )));
        }
        if status != StatusCode::OK {
            return Err(self.failed(&format!("{url} answered with the status {status}")));
        }
        Ok(body)
    }

    /// The claims about `subject` from the userinfo endpoint.
    fn userinfo(&self, verifier: &Verifier<'_>, tokens: &Value, subject: &str) -> Result<Value, String> {
        let url = verifier.metadata.endpoint("userinfo_endpoint")?;
        let access_token = tokens["access_token"].as_str();
        let access_token = access_token.ok_or("the token endpoint sent no access token")?;
        let body = self.http.get(&url, Some(&format!("Bearer {access_token}")))?;
        verifier
            .userinfo(&body, subject)
            .map_err(|problem| format!("{url} sent an invalid response: {problem}"))
    }

    fn metadata(&self, age_max: Duration) -> Result<Arc<Metadata>, OidcError> {
        let kept = || self.metadata.lock().unwrap_or_else(PoisonError::into_inner);
        let fresh = kept().clone().filter(|(fetched, _)| fetched.elapsed() < age_max);
        if let Some((_, metadata)) = fresh {
            return Ok(metadata);
        }
        let found = Metadata::fetch(&self.http, &self.issuer).map_err(|problem| self.failed(&problem))?;
        let found = Arc::new(found);
        *kept() = Some((Instant::now(), found.clone()));
        Ok(found)
    }

    fn failed(&self, problem: &str) -> OidcError {
        let remedy = if problem.contains("invalid peer certificate") {
            "; set oidc.ca to a file with the provider's certificate or its CA"
        } else {
            ""
        };
        OidcError::Provider(format!(
            "identity provider {}: {problem}{remedy}",
            self.issuer.as_str()
        ))
    }
}

/// The `Authorization` header of a client. Both parts are URL-encoded first (RFC 6749, section 2.3.1).
fn basic_authorization(client_id: &str, secret: &str) -> String {
    let encoded = |text: &str| form_urlencoded::byte_serialize(text.as_bytes()).collect::<String>();
    let pair = format!("{}:{}", encoded(client_id), encoded(secret));
    format!("Basic {}", STANDARD.encode(pair))
}

fn read_secret(path: &Path) -> Result<ClientSecret, OidcError> {
    let text = drover_text::read(path).map_err(|error| OidcError::Config {
        field: "client_secret_file",
        problem: format!("is {}: {error}", path.display()),
    })?;
    Ok(ClientSecret::new(text.trim().to_owned()))
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;
    use crate::tests::tls_without_authorities;

    #[test]
    fn insecure_url_or_missing_file_is_rejected_naming_the_key() {
        let good = json!({"issuer": "https://id.invalid", "client_id": "drover", "url": "https://C1:443/", "roles": {}});
        let new = |config| {
            Provider::new(
                &serde_json::from_value::<Config<()>>(config).unwrap(),
                tls_without_authorities(),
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
