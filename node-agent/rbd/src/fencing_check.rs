//! Tests [fencing](crate::fencing) with a temporary image and two clients, of which the first plays a lost host.

use std::io::{self, ErrorKind};
use std::time::{Duration, SystemTime, UNIX_EPOCH};

use tracing::warn;

use crate::client::{Image, Layout, Pool, Settings};
use crate::fencing;

/// Time limit of each request to Ceph.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// How long the first client stays blocklisted. Ceph cannot shorten an entry later.
const BLOCKLIST_DURATION: Duration = Duration::from_secs(600);
/// Age from which an image is left over from an interrupted check. Allows for the hosts' clocks to differ.
const LEFTOVER_AGE: Duration = Duration::from_secs(3600);
const IMAGE_BYTES: usize = 4096;
/// Ceph's `EBLOCKLISTED`.
const BLOCKLISTED: i32 = libc::ESHUTDOWN;

/// Checks that a writer can change nothing after another has taken its image over. The inner error says why that is not so.
///
/// The image's name is `prefix` followed by the time. The images of interrupted checks are removed too.
///
/// # Errors
/// The check could not be completed, which says nothing about fencing.
pub fn check_fencing(settings: &Settings, layout: &Layout, prefix: &str) -> io::Result<Result<(), String>> {
    let connect = || Pool::connect_with(settings, layout, Some(REQUEST_TIMEOUT), true);
    let (lost, mut pool) = (connect()?, connect()?);
    pool.blocklist_duration = BLOCKLIST_DURATION;
    let now = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default();
    let name = format!("{prefix}{}", now.as_nanos());
    pool.create(&name, IMAGE_BYTES as u64)?;
    let outcome = take_over_and_write(&lost, &pool, &name);
    drop(lost);
    if let Err(error) = remove(&pool, &name).and_then(|()| remove_leftovers(&pool, prefix, now)) {
        warn!("an image {prefix}* stays until a later check of fencing: {error}");
    }
    outcome
}

fn take_over_and_write(lost: &Pool, pool: &Pool, name: &str) -> io::Result<Result<(), String>> {
    let (old_data, new_data) = ([1_u8; IMAGE_BYTES], [2_u8; IMAGE_BYTES]);
    let old_writer = acquire(lost, name, 1)?;
    old_writer.write(&old_data, 0)?;
    let new_writer = match unless_timed_out(acquire(pool, name, 2))? {
        Ok(image) => image,
        Err(error) => return Ok(Err(format!("a new writer cannot take a disk over: {error}"))),
    };
    new_writer.write(&new_data, 0)?;
    let late_write = unless_timed_out(old_writer.write(&old_data, 0))?;
    let mut found = [0_u8; IMAGE_BYTES];
    new_writer.read(&mut found, 0)?;
    // librbd may refuse the write by itself, which would not stop requests in flight. So an OSD must refuse the client too.
    let late_read = unless_timed_out(fencing::last_token(lost, name))?;
    let is_blocklisted = late_read.is_err_and(|error| error.raw_os_error() == Some(BLOCKLISTED));
    Ok(match late_write.is_err() && found == new_data && is_blocklisted {
        true => Ok(()),
        false => Err("Ceph still serves a writer after its disk was taken over".to_owned()),
    })
}

/// Opens the image as the writer of a run with this epoch.
fn acquire<'a>(pool: &'a Pool, name: &str, epoch: u64) -> io::Result<Image<'a>> {
    let image = pool.open(name, true)?.ok_or(ErrorKind::NotFound)?;
    image.check_options()?;
    let (claim, _) = fencing::raise(pool, name, (1, epoch))?;
    fencing::take_over(&image, name, claim)?;
    Ok(image)
}

/// Separates a timeout, which proves nothing, from Ceph's answer.
fn unless_timed_out<T>(result: io::Result<T>) -> io::Result<io::Result<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::TimedOut => Err(error),
        answer => Ok(answer),
    }
}

fn remove(pool: &Pool, name: &str) -> io::Result<()> {
    // Remove the token first, because only its image leads to it.
    fencing::remove_token(pool, name)?;
    pool.remove(name)
}

fn remove_leftovers(pool: &Pool, prefix: &str, now: Duration) -> io::Result<()> {
    let mut names = pool.interrupted_removals(prefix)?;
    names.extend(pool.find_images(prefix)?.into_iter().map(|(name, _)| name));
    names.retain(|name| is_leftover(name, prefix, now));
    names.iter().try_for_each(|name| remove(pool, name))
}

fn is_leftover(name: &str, prefix: &str, now: Duration) -> bool {
    let created_ns = name
        .strip_prefix(prefix)
        .and_then(|rest| rest.parse::<u64>().ok());
    created_ns.is_some_and(|ns| now.saturating_sub(Duration::from_nanos(ns)) >= LEFTOVER_AGE)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_old_images_of_checks_are_leftovers() {
        let now = LEFTOVER_AGE + Duration::from_nanos(7);
        let names = [
            "check_7",
            "check_8",
            "check_99999999999999",
            "check_7.1",
            "check_",
            "7",
        ];
        assert_eq!(
            names.map(|name| is_leftover(name, "check_", now)),
            [true, false, false, false, false, false]
        );
    }
}
