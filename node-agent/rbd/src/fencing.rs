//! Decides who may write to an image.
//!
//! RBD's lock alone is not enough: any client may break it, and librbd then blocklists the owner for only an hour. A host that
//! was paused for longer would overwrite newer data with its pending writes. So a writer takes over in these steps:
//!
//! 1. Raise the token in the object `<image>.writer`, atomically; stop if a higher one is there.
//! 2. Read the lock's owner, and check the token again: so the owner is never a later writer.
//! 3. Blocklist the owner for years.
//! 4. Break that owner's lock, take the lock, and check the token once more.

use std::io::{self, ErrorKind};
use std::thread::sleep;
use std::time::{Duration, Instant};

use crate::client::{Image, Pool};

/// How long to wait for the owner, such as a migration source, to release the lock voluntarily.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(1);
const RELEASE_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// A VMM's fencing token: the volume's writer generation, then the run's epoch.
pub type Token = (u64, u64);

/// The stored token. It is text, so that `rados getxattr` shows it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Claim {
    pub token: Token,
    /// Sequence number of the claim. A reconnecting VMM gets a new disk server process, which must fence the previous one.
    serial: u64,
}

impl Claim {
    fn encode(self) -> String {
        format!("{} {} {}", self.token.0, self.token.1, self.serial)
    }

    fn decode(text: &str) -> io::Result<Self> {
        let numbers: Result<Vec<u64>, _> = text.split(' ').map(str::parse).collect();
        match numbers.as_deref() {
            Ok(&[generation, epoch, serial]) => Ok(Self {
                token: (generation, epoch),
                serial,
            }),
            _ => Err(io::Error::new(
                ErrorKind::InvalidData,
                format!("the fencing token {text:?} is malformed"),
            )),
        }
    }
}

fn object(image: &str) -> String {
    format!("{image}.writer")
}

fn stored(pool: &Pool, image: &str) -> io::Result<Option<Claim>> {
    pool.value(&object(image))?
        .as_deref()
        .map(Claim::decode)
        .transpose()
}

/// The token of the image's last writer; zeros if it had none.
pub fn last_token(pool: &Pool, image: &str) -> io::Result<Token> {
    Ok(stored(pool, image)?.map(|claim| claim.token).unwrap_or_default())
}

/// The writer generation of the image's last writer; 0 if it had none.
pub fn last_writer_generation(pool: &Pool, image: &str) -> io::Result<u64> {
    Ok(last_token(pool, image)?.0)
}

/// Marks a copied image as incomplete or complete. An incomplete copy has a token with writer generation 0, which no
/// guest uses. A complete copy never becomes incomplete again.
pub fn mark_copy(pool: &Pool, image: &str, is_complete: bool) -> io::Result<()> {
    raise(pool, image, (is_complete.into(), 0)).map(drop)
}

/// Whether the image is [marked](mark_copy) as incomplete.
pub fn is_incomplete_copy(pool: &Pool, image: &str) -> io::Result<bool> {
    Ok(stored(pool, image)?.is_some_and(|claim| claim.token.0 == 0))
}

/// Removes the token of an image that was removed.
pub fn remove_token(pool: &Pool, image: &str) -> io::Result<()> {
    pool.remove_object(&object(image))
}

/// Raises the stored token to `token` (step 1 of the module's protocol). Returns the resulting claim, which is another
/// writer's if its token differs from `token`, and the previous token (zeros if none).
pub fn raise(pool: &Pool, image: &str, token: Token) -> io::Result<(Claim, Token)> {
    // Each retry means that another process has won the compare-and-swap.
    loop {
        let text = pool.value(&object(image))?;
        let last = text.as_deref().map(Claim::decode).transpose()?;
        if let Some(last) = last.filter(|last| last.token > token) {
            return Ok((last, last.token));
        }
        let serial = last.map_or(0, |last| last.serial.wrapping_add(1));
        let claim = Claim { token, serial };
        if pool.swap_value(&object(image), text.as_deref(), &claim.encode())? {
            return Ok((claim, last.map(|last| last.token).unwrap_or_default()));
        }
    }
}

/// Fences the current owner and takes the lock (steps 2 to 4). The caller must not hold the lock, nor write after an error.
pub fn take_over(image: &Image<'_>, name: &str, claim: Claim) -> io::Result<()> {
    let check_claim = || match stored(image.pool, name)? == Some(claim) {
        true => Ok(()),
        false => Err(io::Error::other("a later writer has taken the disk")),
    };
    let owner = remaining_owner(image)?;
    check_claim()?;
    if let Some(owner) = owner {
        image.fence(name, &owner)?;
    }
    image.lock()?;
    check_claim()
}

/// Who has the lock of an image that should have no writer.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Holder {
    /// A writer of a later generation: a VM was started meanwhile.
    LaterWriter,
    /// The client with this address, which Ceph has heard from within 30 s.
    Connected(String),
}

/// Fences the lock's owner if it is disconnected and its writer generation is at most `generation`. Returns who
/// still has the lock.
pub fn free_lock(pool: &Pool, name: &str, generation: u64) -> io::Result<Option<Holder>> {
    let Some(image) = pool.open(name, true)? else {
        return Ok(None);
    };
    let Some(owner) = remaining_owner(&image)? else {
        return Ok(None);
    };
    // Read the token after the owner, because a writer raises the token before it takes the lock.
    if last_writer_generation(pool, name)? > generation {
        return Ok(Some(Holder::LaterWriter));
    }
    Ok((!image.fence_if_lost(name, &owner)?).then_some(Holder::Connected(owner)))
}

/// Waits for the lock to be released. Returns the owner's address if the wait times out.
pub fn remaining_owner(image: &Image<'_>) -> io::Result<Option<String>> {
    let until = Instant::now() + RELEASE_TIMEOUT;
    loop {
        let owner = image.lock_owner()?;
        if owner.is_none() || Instant::now() >= until {
            return Ok(owner);
        }
        sleep(RELEASE_POLL_INTERVAL);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn fencing_token_format_is_stable() {
        let claim = Claim {
            token: (7, 3),
            serial: 1,
        };
        assert_eq!(claim.encode(), "7 3 1");
        assert_eq!(Claim::decode("7 3 1").unwrap(), claim);
    }

    #[test]
    fn malformed_tokens_are_rejected() {
        for text in ["", "7 3", "7 3 1 0", "7 -3 1"] {
            assert!(Claim::decode(text).is_err(), "{text}");
        }
    }
}
