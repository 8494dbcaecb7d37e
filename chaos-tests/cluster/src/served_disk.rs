//! The VMM's side of a [served disk](drover_vmm_config::served), for tests without a guest.
#![allow(unsafe_code)]

use std::fs::File;
use std::io::{self, Read, Write};
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt;
use std::os::unix::net::UnixStream;
use std::path::Path;

use drover_vmm_config::served::{DiskName, Endpoint, ServedDisk};

/// Connects to the agent with this data folder, which then starts the disk's process. The agent accepts only its own user.
pub fn connect(data_dir: &Path, name: DiskName) -> io::Result<UnixStream> {
    let folder = File::open(data_dir)?;
    let user = libc::c_long::from(folder.metadata()?.uid());
    let endpoint = Endpoint::Served(ServedDisk {
        folder: format!("/proc/self/fd/{}", folder.as_raw_fd()).into(),
        name,
    });
    let as_agent = std::thread::spawn(move || {
        let unchanged: libc::c_long = -1;
        // SAFETY: the call takes no pointers. Unlike libc's function, it changes only this thread.
        match unsafe { libc::syscall(libc::SYS_setresuid, unchanged, user, unchanged) } {
            0 => endpoint.connect().map(UnixStream::from),
            _ => Err(io::Error::last_os_error()),
        }
    });
    as_agent.join().expect("connecting does not panic")
}

/// Opens the export. Fails with the server's reason.
pub fn handshake(stream: &mut UnixStream) -> io::Result<()> {
    const REP_INFO: u32 = 3;
    // The client's flags and NBD_OPT_GO; then the greeting and the head of the first reply.
    stream.write_all(b"\0\0\0\x03IHAVEOPT\0\0\0\x07\0\0\0\x06\0\0\0\0\0\0")?;
    let mut head = [0_u8; 18 + 20];
    stream.read_exact(&mut head)?;
    if head[30..34] != REP_INFO.to_be_bytes() {
        return Err(io::Error::other(io::read_to_string(stream)?));
    }
    // The export's properties and the acknowledgement.
    stream.read_exact(&mut [0; 12 + 20])
}

/// Encodes an NBD request.
pub fn request((kind, flags): (u16, u16), at: u64, len: usize, data: &[u8]) -> Vec<u8> {
    [
        &0x2560_9513_u32.to_be_bytes()[..],
        &flags.to_be_bytes(),
        &kind.to_be_bytes(),
        &[0; 8],
        &at.to_be_bytes(),
        &(len as u32).to_be_bytes(),
        data,
    ]
    .concat()
}

/// Sends a request, and reads the reply's data into `answer`. An error of the server keeps its number.
pub fn call(stream: &mut UnixStream, request: &[u8], answer: &mut [u8]) -> io::Result<()> {
    stream.write_all(request)?;
    let mut head = [0_u8; 16];
    stream.read_exact(&mut head)?;
    match head[7] {
        0 => stream.read_exact(answer),
        errno => Err(io::Error::from_raw_os_error(errno.into())),
    }
}
