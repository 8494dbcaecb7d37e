//! Stores one file, such as the cluster's state, as a snapshot.

use std::io::Read;

use drover_proto::v1::{BackupDisk, RepositoryAccess, VmBackup, WorkerSaveFile};
use drover_proto::{ApiError, Code};

use super::session::Session;
use crate::format::pack::BlobKind;
use crate::format::snapshot::{Record, Snapshot};
use crate::format::tree::{self, Node};
use crate::job::{Job, broken_stream};
use crate::layout::FILE_BLOB_BYTES;

const FILE_BYTES_MAX: u64 = 4 << 30;

pub fn save_file(
    job: &Job,
    access: &RepositoryAccess,
    request: &WorkerSaveFile,
    input: &mut impl Read,
) -> Result<VmBackup, ApiError> {
    let (name, size_bytes) = (&request.name, request.size_bytes);
    let is_plain = |byte: u8| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte);
    if !(1..=128).contains(&name.len())
        || name.starts_with('.')
        || !name.bytes().all(is_plain)
        || size_bytes > FILE_BYTES_MAX
    {
        let message = format!(
            "file {name:?} of {size_bytes} bytes cannot be saved; expected a name of letters, digits and \"-_.\", and at most {FILE_BYTES_MAX} bytes"
        );
        return Err(ApiError::new(Code::InvalidArgument, message));
    }
    job.progress.expect_at_least(size_bytes);
    let save = |mut session: Session, ()| {
        let (mut blobs, mut buffer) = (Vec::new(), Vec::new());
        for offset in (0..size_bytes).step_by(FILE_BLOB_BYTES as usize) {
            buffer.resize(FILE_BLOB_BYTES.min(size_bytes - offset) as usize, 0);
            input.read_exact(&mut buffer).map_err(broken_stream)?;
            blobs.push(session.writer.add(BlobKind::Data, &buffer)?);
            job.progress.reach(offset + buffer.len() as u64);
        }
        let root = tree::encode(vec![Node::file(name, size_bytes, blobs)]);
        let tree = session.writer.add(BlobKind::Tree, &root)?;
        let file = BackupDisk {
            name: name.clone(),
            size_bytes,
            ..BackupDisk::default()
        };
        let backup = VmBackup {
            time_ms: request.time_ms,
            policy: "cluster".into(),
            disks: vec![file],
            bytes_read: size_bytes,
            ..VmBackup::default()
        };
        let record = Record::default();
        session.commit(Snapshot { tree, backup, record })
    };
    Session::run(job, access, |_| Ok(()), save)
}
