//! Probes for userfaultfd(2). The constants are from linux/userfaultfd.h.

#![allow(unsafe_code, reason = "system calls that std does not wrap")]

use std::fs::{self, File};
use std::io;
use std::os::fd::{AsRawFd, FromRawFd, OwnedFd, RawFd};

use crate::Probe;

pub const DEVICE: &str = "/dev/userfaultfd";
const USERFAULTFD_IOC_NEW: libc::c_ulong = 0xaa00;
const UFFDIO_API: libc::c_ulong = 0xc018_aa3f;
const UFFD_API: u64 = 0xaa;
const FEATURE_PAGEFAULT_FLAG_WP: u64 = 1;
const FEATURE_MISSING_SHMEM: u64 = 1 << 5;
const FEATURE_WP_SHMEM: u64 = 1 << 12;
const FEATURE_POISON: u64 = 1 << 14;

/// A new userfaultfd from the device, or else from the system call.
fn open() -> io::Result<OwnedFd> {
    let device = File::options().read(true).write(true).open(DEVICE);
    // SAFETY: both calls take only integers.
    let fd = unsafe {
        match &device {
            Ok(device) => libc::syscall(
                libc::SYS_ioctl,
                device.as_raw_fd(),
                USERFAULTFD_IOC_NEW,
                libc::O_CLOEXEC,
            ),
            Err(_) => libc::syscall(libc::SYS_userfaultfd, libc::O_CLOEXEC),
        }
    };
    match RawFd::try_from(fd) {
        // SAFETY: the descriptor is new, and nothing else owns it.
        Ok(fd @ 0..) => Ok(unsafe { OwnedFd::from_raw_fd(fd) }),
        _ => Err(io::Error::last_os_error()),
    }
}

/// The features that the kernel offers.
fn features() -> io::Result<u64> {
    let fd = open()?;
    // struct uffdio_api: version, features, ioctls.
    let mut api = [UFFD_API, 0, 0];
    // SAFETY: the kernel reads and writes the 24 bytes of `api`.
    match unsafe { libc::syscall(libc::SYS_ioctl, fd.as_raw_fd(), UFFDIO_API, api.as_mut_ptr()) } {
        0 => Ok(api[1]),
        _ => Err(io::Error::last_os_error()),
    }
}

fn supports(wanted: u64, description: &str) -> Probe {
    match features() {
        Ok(offered) if offered & wanted == wanted => Ok(()),
        Ok(_) => Err(format!("userfaultfd does not support {description}")),
        Err(error) => Err(format!("cannot create a userfaultfd: {error}")),
    }
}

pub fn missing_pages() -> Probe {
    supports(FEATURE_MISSING_SHMEM, "missing pages of shared memory")
}

pub fn write_protection() -> Probe {
    supports(
        FEATURE_PAGEFAULT_FLAG_WP | FEATURE_WP_SHMEM,
        "write protection of shared memory (Linux 5.19)",
    )
}

pub fn poison() -> Probe {
    supports(FEATURE_POISON, "poisoned pages (Linux 6.6)")
}

pub fn restricted() -> Probe {
    match fs::read_to_string("/proc/sys/vm/unprivileged_userfaultfd") {
        Ok(setting) if setting.trim() == "1" => Err("vm.unprivileged_userfaultfd is 1".to_owned()),
        _ => Ok(()),
    }
}
