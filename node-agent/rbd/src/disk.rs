//! An image as the disk of one VMM: it is changed only while this process has its lock.

use std::io;
use std::sync::RwLock;

use crate::client::Image;
use crate::fencing::{self, Token};

const NOT_POISONED: &str = "a panic ends the process";

/// An open image.
pub struct Disk<'a> {
    image: Image<'a>,
    name: &'a str,
    /// Whether this process has the image's lock. Requests hold it for reading, so none runs while the owner changes.
    owned: RwLock<bool>,
}

impl<'a> Disk<'a> {
    pub fn new(image: Image<'a>, name: &'a str) -> Self {
        Self {
            image,
            name,
            owned: RwLock::default(),
        }
    }

    /// Takes the disk over, unless a higher token is stored. `answer` gets the stored token before the lock is taken, so a
    /// hand-over does not wait for that. Requests do, also reads: until then the previous writer can change the data.
    pub fn acquire(&self, token: Token, answer: impl FnOnce(Token) -> io::Result<()>) -> io::Result<()> {
        let mut owned = self.owned.write().expect(NOT_POISONED);
        let claim = fencing::raise(self.image.pool, self.name, token)?;
        answer(claim.token)?;
        let was_owned = std::mem::take(&mut *owned);
        if claim.token != token {
            return if was_owned { self.image.unlock() } else { Ok(()) };
        }
        if !was_owned {
            fencing::take_over(&self.image, self.name, claim)?;
        }
        *owned = true;
        Ok(())
    }

    /// Releases the lock once no request is in progress.
    pub fn release(&self) -> io::Result<()> {
        let mut owned = self.owned.write().expect(NOT_POISONED);
        match std::mem::take(&mut *owned) {
            true => self.image.unlock(),
            false => Ok(()),
        }
    }

    /// Runs `read`, which must not change the image.
    pub fn read<T>(&self, read: impl FnOnce(&Image<'_>) -> io::Result<T>) -> io::Result<T> {
        let _owned = self.owned.read().expect(NOT_POISONED);
        read(&self.image)
    }

    /// Runs `change` if the disk is acquired. Otherwise librbd would take the lock by itself, without fencing.
    pub fn change(&self, change: impl FnOnce(&Image<'_>) -> io::Result<()>) -> io::Result<()> {
        let owned = self.owned.read().expect(NOT_POISONED);
        if !*owned {
            return Err(io::Error::from_raw_os_error(libc::EROFS));
        }
        change(&self.image)
    }
}
