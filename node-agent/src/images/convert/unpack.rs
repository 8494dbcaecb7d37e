//! Unpacks a compressed image into a sparse file.
//!
//! Some publishers, such as OpenWrt, append a signature to a gzip file. `gzip` fails on it after it has written and verified
//! all content. A further stream with a damaged header gives the same error, so the signature must be recognized.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;

use super::confined::{Confinement, Job};
use super::{Program, time_limit};
use crate::host::copy::GuardedWriter;
use crate::images::raw_disk::read_at;

/// Reads `.gz` files.
pub const GZIP: Program = Program {
    name: "gzip",
    package: "gzip",
};
/// Reads `.xz` files.
pub const XZ: Program = Program {
    name: "xz",
    package: "xz-utils",
};
/// Reads `.zst` files.
pub const ZSTD: Program = Program {
    name: "zstd",
    package: "zstd",
};

/// Bytes that are read at once.
const BLOCK_BYTES: u64 = 4 << 20;
/// Longest signature, bytes.
const SIGNATURE_BYTES_MAX: u64 = 64 << 10;
/// Magic of the 16-byte trailer with which OpenWrt's `fwtool` ends its metadata and signatures.
const FWTOOL_MAGIC: &[u8] = b"FWx0";

/// Unpacks `packed` into `to`, an empty file without a name. `may_continue` returns false to cancel.
///
/// # Errors
/// The file is damaged or truncated, or its content would fill the file system.
pub fn unpack(
    confinement: &Confinement,
    program: Program,
    (packed, to): (&File, &File),
    may_continue: &dyn Fn() -> bool,
) -> io::Result<()> {
    let args: &[&str] = match program {
        // By default `zstd` rejects files that were made with --long=28 or more.
        ZSTD => &["--decompress", "--stdout", "--memory=1024MB"],
        _ => &["--decompress", "--stdout"],
    };
    let job = Job {
        program,
        args,
        input: packed,
        output: None,
        time_limit: time_limit(packed)?,
    };
    let mut write_error = None;
    let ran = confinement.run(&job, may_continue, |content| {
        write_error = write_sparse(content, to).err();
        Ok(())
    });
    // Report a write error first: it closes the pipe, which also makes the program fail.
    if let Some(error) = write_error {
        return Err(io::Error::other(format!("the image cannot be unpacked: {error}")));
    }
    if let Err(error) = ran {
        let has_trailer = program == GZIP && error.to_string().contains("trailing garbage ignored");
        if !has_trailer || !is_signed(packed, to.metadata()?.len())? {
            return Err(error);
        }
    }
    // `qemu-img` may have to read the file as another user.
    to.set_permissions(Permissions::from_mode(0o644))
}

/// Whether `packed` ends with a signature after a gzip stream of `content_bytes`. A gzip trailer stores that size modulo 2^32.
fn is_signed(packed: &File, content_bytes: u64) -> io::Result<bool> {
    let at = packed.metadata()?.len().saturating_sub(SIGNATURE_BYTES_MAX);
    let (end, size) = (
        read_at(packed, at, SIGNATURE_BYTES_MAX)?,
        content_bytes.to_le_bytes(),
    );
    let Some(size_at) = end.windows(4).rposition(|word| word == &size[..4]) else {
        return Ok(false);
    };
    let rest = &end[size_at + 4..];
    let is_text = |byte: &u8| byte.is_ascii_graphic() || byte.is_ascii_whitespace();
    let last = rest.last_chunk::<16>();
    let is_fwtool = last.is_some_and(|last| last.starts_with(FWTOOL_MAGIC));
    Ok(is_fwtool || !rest.is_empty() && rest.iter().all(is_text))
}

fn write_sparse(mut content: impl Read, to: &File) -> io::Result<()> {
    let (writer, mut block, mut at) = (GuardedWriter::default(), Vec::new(), 0);
    loop {
        block.clear();
        if (&mut content).take(BLOCK_BYTES).read_to_end(&mut block)? == 0 {
            return to.set_len(at);
        }
        writer.write(to, &block, at)?;
        at += block.len() as u64;
    }
}
