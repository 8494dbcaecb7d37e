//! Hashes passwords, and compares them with their hashes: argon2id, off the async threads.
//!
//! Hashing is deliberately slow, so both its concurrency and its queue are limited.

use std::time::Duration;

use argon2::password_hash::Error as HashError;
use argon2::{Algorithm, Argon2, Params, PasswordHash, PasswordHasher, PasswordVerifier, Version};
use drover_proto::{ApiError, Code};
use drover_state::limits::PASSWORD_CHARS;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::task::spawn_blocking;

/// Memory cost: OWASP's minimum for argon2id. More would slow attackers down, but controllers often share a small machine.
const MEMORY_KIB: u32 = 19 * 1024;
const PASSES: u32 = 2;
const LANES: u32 = 1;
/// Dummy hash that matches no password and costs as much to verify as a real hash.
const NOBODYS_HASH: &str =
    "$argon2id$v=19$m=19456,t=2,p=1$AAAAAAAAAAAAAAAAAAAAAA$AAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAAA";
/// Salt length recommended by RFC 9106.
const SALT_BYTES: usize = 16;
/// Maximum number of concurrent hashes. The log and the hosts' heartbeats need CPU time too.
const AT_ONCE_MAX: usize = 2;
/// Maximum number of queued and running hash requests: a few seconds of work.
const PENDING_MAX: usize = 64;
/// Extra time allowed for a call that hashes a password.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(10);

static TURNS: Semaphore = Semaphore::const_new(AT_ONCE_MAX);
pub(crate) static PENDING: Semaphore = Semaphore::const_new(PENDING_MAX);

/// Derives a salt from the request ID and the user. A retry gets the same salt, so a different hash reveals that the
/// retry has a different password.
pub(crate) fn salt(request_id: &str, user: &str) -> [u8; SALT_BYTES] {
    let unique = blake3::hash(format!("{request_id}\0{user}").as_bytes());
    *unique
        .as_bytes()
        .first_chunk()
        .expect("a hash is longer than a salt")
}

/// Checks the length of the new password in `field`.
pub(crate) fn check_length(field: &str, password: &str) -> Result<(), ApiError> {
    let count = password.chars().count();
    if PASSWORD_CHARS.contains(&count) {
        return Ok(());
    }
    let message = format!(
        "the password has {count} characters, expected {} to {}",
        PASSWORD_CHARS.start(),
        PASSWORD_CHARS.end()
    );
    Err(ApiError::new(Code::InvalidArgument, message).field(field))
}

/// Hashes a new password. An empty password gives an empty string.
///
/// # Errors
/// `invalid_argument`: the password is too short or too long.
pub(crate) async fn hash(password: String, salt: [u8; SALT_BYTES]) -> Result<String, ApiError> {
    if password.is_empty() {
        return Ok(password);
    }
    check_length("password", &password)?;
    let place = take_place(&PENDING)?;
    let hashed = in_turn(place, move || {
        argon2().hash_password_with_salt(password.as_bytes(), &salt)
    });
    let hashed: Result<PasswordHash, HashError> = hashed.await?;
    Ok(hashed.map_err(|error| broken(&error))?.to_string())
}

/// Whether the password matches `hash`. For `None`, returns false after the same amount of work.
pub(crate) async fn is_hash_of(
    place: SemaphorePermit<'static>,
    hash: Option<String>,
    password: String,
) -> Result<bool, ApiError> {
    let hash = hash.unwrap_or_else(|| NOBODYS_HASH.to_owned());
    let compared = in_turn(place, move || {
        argon2().verify_password(password.as_bytes(), hash.as_str())
    });
    match compared.await? {
        Ok(()) => Ok(true),
        Err(HashError::PasswordInvalid) => Ok(false),
        Err(error) => Err(broken(&error)),
    }
}

fn argon2() -> Argon2<'static> {
    let params = Params::new(MEMORY_KIB, PASSES, LANES, None).expect("the parameters are valid");
    Argon2::new(Algorithm::Argon2id, Version::V0x13, params)
}

fn broken(error: &HashError) -> ApiError {
    ApiError::new(Code::Internal, format!("hashing a password: {error}"))
}

/// Acquires a slot in the hashing queue.
///
/// # Errors
/// `too_many_attempts`: the queue is full.
pub(crate) fn take_place(pending: &Semaphore) -> Result<SemaphorePermit<'_>, ApiError> {
    pending.try_acquire().map_err(|_| {
        let message = "too many others are logging in; retry after 1 s";
        ApiError::new(Code::TooManyAttempts, message)
    })
}

async fn in_turn<T: Send + 'static>(
    _place: SemaphorePermit<'static>,
    work: impl FnOnce() -> T + Send + 'static,
) -> Result<T, ApiError> {
    let turn = TURNS.acquire().await.expect("nobody closes it");
    let done = spawn_blocking(move || {
        // The thread holds the permit, because the caller may be cancelled before the work is done.
        let _turn = turn;
        work()
    });
    let stopped = |error| ApiError::new(Code::Internal, format!("hashing a password: {error}"));
    done.await.map_err(stopped)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_the_correct_password_matches_its_hash() {
        let password = "correct horse battery".to_owned();
        let hashed = hash(password.clone(), salt("r1", "ada")).await.unwrap();
        let is_hash_of = async |hash: Option<&String>, password: &str| {
            let place = take_place(&PENDING).unwrap();
            is_hash_of(place, hash.cloned(), password.to_owned()).await
        };
        assert_eq!(is_hash_of(Some(&hashed), &password).await, Ok(true));
        assert_eq!(is_hash_of(Some(&hashed), "correct horse").await, Ok(false));
        // Verification costs the same for a user without a password.
        assert_eq!(is_hash_of(None, "").await, Ok(false));
        let cost = |hash: &str| hash.split('$').take(4).collect::<Vec<_>>().join("$");
        assert_eq!(cost(&hashed), cost(NOBODYS_HASH));
    }

    #[tokio::test]
    async fn password_hash_depends_on_request_id_and_user() {
        let hash = async |request_id: &str, user: &str| {
            let password = "correct horse battery".to_owned();
            hash(password, salt(request_id, user)).await.unwrap()
        };
        let first = hash("r1", "ada").await;
        assert_eq!(hash("r1", "ada").await, first);
        assert_ne!(hash("r2", "ada").await, first);
        assert_ne!(hash("r1", "bob").await, first);
    }

    #[tokio::test]
    async fn a_new_password_has_a_sane_length() {
        let hash = |password| hash(password, [0; SALT_BYTES]);
        assert_eq!(hash(String::new()).await, Ok(String::new()), "none");
        for count in [11, 257] {
            let refused = hash("ä".repeat(count)).await.unwrap_err();
            assert_eq!(
                (refused.code, refused.field.as_str()),
                (Code::InvalidArgument, "password")
            );
            assert!(refused.message.contains(&count.to_string()) && !refused.message.contains('ä'));
        }
    }
}
