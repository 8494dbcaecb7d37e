//! Unpacks a compressed image into a sparse file.

use std::fs::{File, Permissions};
use std::io::{self, Read};
use std::os::unix::fs::PermissionsExt;

use super::confined::{Confinement, Job};
use super::{Program, time_limit};
use crate::host::copy::GuardedWriter;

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
        // By default it refuses files that were made with --long=28 or more.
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
    // The program fails too then, because its pipe is closed.
    if let Some(error) = write_error {
        return Err(io::Error::other(format!("the image cannot be unpacked: {error}")));
    }
    ran?;
    // `qemu-img` may have to read it as another user.
    to.set_permissions(Permissions::from_mode(0o644))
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
