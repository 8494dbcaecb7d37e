//! Authentication by a token in `X-Auth-Token`, as a bearer token or as the password of Basic authentication; or a user's password.
//!
//! Basic clients send the password with every request, and a log-in costs a slow hash and a log entry. So the first request
//! logs in, and later ones from the same address use that session. The session ends as usual, for example on a password change.

use std::collections::{HashMap, HashSet};
use std::hash::{BuildHasher, RandomState};
use std::net::IpAddr;

use axum::http::Method;
use axum::http::header::{AUTHORIZATION, ORIGIN};
use axum::http::request::Parts;
use base64::Engine;
use base64::prelude::BASE64_STANDARD;
use drover_proto::{ApiError, Code};
use drover_state::limits::USERS_MAX;
use parking_lot::Mutex;
use tokio::sync::{Mutex as AsyncMutex, MutexGuard as AsyncGuard};

use super::input;
use crate::backend::{Backend, Caller};

pub(crate) const SESSION_HEADER: &str = "x-auth-token";
/// Maximum number of client addresses cached per user.
const ADDRESSES_MAX: usize = 1024;
const TURNS: usize = 16;
const TOKEN_ID_DIGITS: usize = 12;

/// Whether a password is a token.
pub(crate) fn is_token(password: &str) -> bool {
    let is_id = |id: &str| id.len() == TOKEN_ID_DIGITS && id.bytes().all(|byte| byte.is_ascii_hexdigit());
    drover_state::access::parse_token(password).is_some_and(|(id, _)| is_id(id))
}

/// Cached sessions of clients that use HTTP Basic authentication.
pub(crate) struct Logins {
    by_user: Mutex<HashMap<String, Login>>,
    turns: [AsyncMutex<()>; TURNS],
    turn_of: RandomState,
}

struct Login {
    token: String,
    /// Hash of the password, salted with the token. Compared in constant time.
    password: blake3::Hash,
    addresses: HashSet<IpAddr>,
}

fn digest(token: &str, password: &str) -> blake3::Hash {
    blake3::keyed_hash(blake3::hash(token.as_bytes()).as_bytes(), password.as_bytes())
}

fn unauthenticated(message: &str) -> ApiError {
    ApiError::new(Code::Unauthenticated, message)
}

impl Logins {
    pub(crate) fn new() -> Self {
        Self {
            by_user: Mutex::default(),
            turns: Default::default(),
            turn_of: RandomState::new(),
        }
    }

    pub(crate) async fn authenticate(
        &self,
        backend: &dyn Backend,
        head: &Parts,
        from: IpAddr,
    ) -> Result<Box<dyn Caller>, ApiError> {
        let header = |name: &str| input::header(&head.headers, name).map(str::trim);
        if let Some(token) = header(SESSION_HEADER) {
            return backend.authenticate(token, from).await;
        }
        let credentials = match header(AUTHORIZATION.as_str()).and_then(|value| value.split_once(' ')) {
            Some((scheme, token)) if scheme.eq_ignore_ascii_case("bearer") => {
                return backend.authenticate(token.trim(), from).await;
            }
            Some((scheme, encoded)) if scheme.eq_ignore_ascii_case("basic") => {
                BASE64_STANDARD.decode(encoded.trim())
            }
            _ => {
                return Err(unauthenticated(
                    "no credentials; use Basic authentication or a session",
                ));
            }
        };
        let credentials = credentials.ok().and_then(|bytes| String::from_utf8(bytes).ok());
        let Some((user, password)) = credentials.as_deref().and_then(|text| text.split_once(':')) else {
            return Err(unauthenticated(
                "invalid Basic credentials, expected USER:PASSWORD in UTF-8 and Base64",
            ));
        };
        // Reject changes from web pages (CSRF), because browsers attach saved Basic credentials to any page's requests.
        if head.headers.contains_key(ORIGIN) && !matches!(head.method, Method::GET | Method::HEAD) {
            let message = "a web page cannot change anything with Basic authentication; use X-Auth-Token";
            return Err(ApiError::new(Code::Denied, message));
        }
        match is_token(password) {
            true => backend.authenticate(password, from).await,
            false => self.by_password(backend, user, password, from).await,
        }
    }

    async fn by_password(
        &self,
        backend: &dyn Backend,
        user: &str,
        password: &str,
        from: IpAddr,
    ) -> Result<Box<dyn Caller>, ApiError> {
        let remembered = || async move {
            let session = self.session_of(user, password, from)?;
            backend.authenticate(&session, from).await.ok()
        };
        if let Some(caller) = remembered().await {
            return Ok(caller);
        }
        let _turn = self.turn(user).await;
        if let Some(caller) = remembered().await {
            return Ok(caller);
        }
        let token = backend.log_in(user, password, from).await?.text;
        let caller = backend.authenticate(&token, from).await;
        self.remember(user, password, from, token);
        caller
    }

    /// Serializes the log-ins of `user`, because the rate limiter counts a log-in in progress as a failure.
    pub(crate) async fn turn(&self, user: &str) -> AsyncGuard<'_, ()> {
        self.turns[self.turn_of.hash_one(user) as usize % TURNS]
            .lock()
            .await
    }

    /// The cached session. A wrong password evicts the address, so that guesses cannot bypass the log-in rate limit.
    fn session_of(&self, user: &str, password: &str, from: IpAddr) -> Option<String> {
        let mut by_user = self.by_user.lock();
        let login = by_user
            .get_mut(user)
            .filter(|login| login.addresses.contains(&from))?;
        if login.password == digest(&login.token, password) {
            return Some(login.token.clone());
        }
        login.addresses.remove(&from);
        None
    }

    /// Caches a session. All addresses share the newest one, because sessions per user are limited.
    fn remember(&self, user: &str, password: &str, from: IpAddr, token: String) {
        let mut by_user = self.by_user.lock();
        let earlier = by_user.remove(user);
        let earlier = earlier.filter(|login| {
            login.password == digest(&login.token, password) && login.addresses.len() < ADDRESSES_MAX
        });
        let mut addresses = earlier.map(|login| login.addresses).unwrap_or_default();
        addresses.insert(from);
        // The cache reaches this size only through entries of deleted users.
        if by_user.len() >= USERS_MAX {
            by_user.clear();
        }
        let login = Login {
            password: digest(&token, password),
            token,
            addresses,
        };
        by_user.insert(user.to_owned(), login);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn cached_session_does_not_allow_password_guessing() {
        let logins = Logins::new();
        let (here, there) = (IpAddr::from([192, 0, 2, 1]), IpAddr::from([192, 0, 2, 2]));
        logins.remember("ada", "right", here, "token".to_owned());
        assert_eq!(logins.session_of("ada", "right", there), None);
        assert_eq!(logins.session_of("ada", "wrong", there), None);
        assert_eq!(logins.session_of("ada", "right", here).as_deref(), Some("token"));
        assert_eq!(logins.session_of("ada", "wrong", here), None);
        assert_eq!(logins.session_of("ada", "right", here), None);
    }
}
