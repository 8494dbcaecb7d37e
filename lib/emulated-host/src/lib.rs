//! A host with KVM on a machine that has none: QEMU emulates an AMD processor with hardware virtualization in software.
//!
//! ```text
//!  this machine                                   emulated host
//!  HostSpec: programs, files, ports, a disk ----> initramfs: busybox, KVM's modules, programs with their libraries
//!  Host, detached or ended with its starter                |
//!  Connection  --- TCP, forwarded from 127.0.0.1 --> inside::serve: runs programs, stores files, switches off
//! ```
//!
//! The host has one processor, and QEMU is kept on one of this machine's: QEMU's emulation of SVM is not sound where its
//! threads run at the same time. `helper_vmrun` changes `interrupt_request` without the lock that other threads hold for it, and an
//! injected interrupt may be delivered twice, so guests hang or triple-fault (QEMU 7.2 and 10.0). Programs there run at a tenth of this
//! machine's speed and less; everything else is as on a real host, and so are the guests, which run under KVM.
//!
//! Nothing is installed here: kernel and, where there is none, QEMU come from the distribution's packages, unpacked into a
//! cache folder. The same kernel also makes a small Linux guest: see [`guest`]. The host has this machine's firmware for guests,
//! and `cr8` changes its KVM so that UEFI firmware runs.

pub mod archive;
pub mod command;
mod connection;
mod cr8;
pub mod guest;
mod host;
mod image;
pub mod inside;
mod kernel;
mod packages;
mod processor;
mod qemu;
mod tsc;
mod wire;

use std::io;
use std::path::{Path, PathBuf};

pub use connection::{Address, Connection};
pub use host::{Host, HostSpec, Lifetime, tail, wait_ready};
pub use image::{Copied, add_modules, add_programs};
pub use kernel::{Kernel, Module};
pub use packages::{missing_for, unpacked};
pub use processor::pin_to_free_processor;
pub use qemu::{Tools, busybox};
pub use wire::Token;

/// Why there is no emulated host, or what went wrong with it.
#[derive(Debug, thiserror::Error)]
pub enum Error {
    /// A file, a folder or a socket.
    #[error("{what}: {source}")]
    Io {
        /// Which.
        what: String,
        /// The system's error.
        source: io::Error,
    },
    /// A program of this machine failed.
    #[error("{program} failed: {said}")]
    Command {
        /// Its name.
        program: String,
        /// Its standard error.
        said: String,
    },
    /// A program that is needed is neither installed nor to be had.
    #[error("{program} is not installed (package {package}), and its package cannot be unpacked: {why}")]
    NoProgram {
        /// Its name.
        program: &'static str,
        /// Debian's package.
        package: &'static str,
        /// What apt said.
        why: String,
    },
    /// There is no kernel for the host or for a guest.
    #[error("no Linux kernel found: {why}. Debian's package is linux-image-cloud-amd64")]
    NoKernel {
        /// What was tried.
        why: String,
    },
    /// The kernel has no such module.
    #[error("the kernel {kernel} has no module {name}")]
    NoModule {
        /// The module.
        name: String,
        /// The kernel's file.
        kernel: String,
    },
    /// A program's shared library is missing on this machine.
    #[error("{program} lacks a library: {line}")]
    NoLibrary {
        /// The program.
        program: String,
        /// What `ldd` printed.
        line: String,
    },
    /// The host ended, or did not come up in time.
    #[error("the emulated host {what}; the end of its console ({log}):\n{tail}")]
    Host {
        /// What it did.
        what: &'static str,
        /// The console's file.
        log: String,
        /// Its last lines.
        tail: String,
    },
    /// The host refused a request.
    #[error("the emulated host: {0}")]
    Refused(String),
}

impl Error {
    /// An error of the system's about `what`.
    fn io(what: impl AsRef<Path>) -> impl FnOnce(io::Error) -> Self {
        let what = what.as_ref().display().to_string();
        move |source| Self::Io { what, source }
    }
}

/// The folder for what is unpacked once: `$XDG_CACHE_HOME/drover/emulated-host`, else under `~/.cache`.
///
/// # Errors
/// Neither variable is set.
pub fn cache_dir() -> Result<PathBuf, Error> {
    let variable = |name| {
        std::env::var_os(name)
            .filter(|value| !value.is_empty())
            .map(PathBuf::from)
    };
    let base = variable("XDG_CACHE_HOME").or_else(|| Some(variable("HOME")?.join(".cache")));
    let folder = base.ok_or_else(|| Error::Io {
        what: "the cache folder".to_owned(),
        source: io::Error::other("neither XDG_CACHE_HOME nor HOME is set"),
    })?;
    Ok(folder.join("drover/emulated-host"))
}
