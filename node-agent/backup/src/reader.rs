//! Fetches blobs in the background, with one request for blobs that lie close together in a pack.

use std::ops::Range;
use std::sync::Arc;

use drover_proto::ApiError;

use crate::format::damaged;
use crate::format::id::Id;
use crate::format::seal::sealed_bytes_max;
use crate::index::{Index, Location};
use crate::repository::Repository;
use crate::tasks::{Pool, REQUESTS_MAX, Task};

/// Reading over a gap of this size is cheaper than another request.
const GAP_BYTES_MAX: u64 = 256 << 10;
/// The size of a request for several blobs. Each request that is under way needs about twice this much memory.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

pub struct Reader {
    repository: Arc<Repository>,
    index: Index,
    requests: Pool,
}

/// A blob that was requested.
#[derive(Clone)]
pub struct Blob {
    repository: Arc<Repository>,
    id: Id,
    location: Location,
    /// The sealed blobs of the request, and this blob's index among them.
    request: Task<Vec<Vec<u8>>>,
    position: usize,
}

impl Blob {
    /// Waits for the blob, checks its hash, and parses its content.
    pub fn open<T>(&self, parse: impl FnOnce(Vec<u8>) -> Result<T, ApiError>) -> Result<T, ApiError> {
        let sealed = &self.request.wait()?[self.position];
        let cipher = &self.repository.cipher;
        let content = cipher.open_blob(self.id, sealed, self.location.uncompressed_length);
        content.and_then(parse).map_err(|error| {
            let what = format!("blob {} in pack {}", self.id.short(), self.location.pack.short());
            self.repository.blame(&what, error)
        })
    }
}

fn range(location: &Location) -> Range<u64> {
    let start = u64::from(location.offset);
    start..start + u64::from(location.length)
}

impl Reader {
    pub fn new(repository: Arc<Repository>, index: Index) -> Self {
        Self {
            repository,
            index,
            requests: Pool::new(REQUESTS_MAX),
        }
    }

    /// Finds a blob whose content may have at most `bytes_max` bytes.
    pub fn locate(&self, id: Id, bytes_max: usize) -> Result<(Id, Location), ApiError> {
        let cause = match self.index.get(id)? {
            None => "no index lists it".into(),
            Some(found)
                if found.uncompressed_length as usize > bytes_max
                    || found.length as usize > sealed_bytes_max(bytes_max) =>
            {
                format!("it is larger than {bytes_max} bytes")
            }
            Some(found) => return Ok((id, found)),
        };
        Err(self
            .repository
            .blame(&format!("blob {}", id.short()), damaged(cause)))
    }

    /// Begins to fetch one blob.
    pub fn request_one(&self, id: Id, bytes_max: usize) -> Result<Blob, ApiError> {
        Ok(self.request(&[self.locate(id, bytes_max)?]).remove(0))
    }

    /// Begins to fetch these blobs, and returns them in the same order. The caller bounds the sum of their lengths.
    pub fn request(&self, wanted: &[(Id, Location)]) -> Vec<Blob> {
        let mut order: Vec<usize> = (0..wanted.len()).collect();
        order.sort_by_key(|index| wanted[*index].1);
        let mut requests: Vec<(Range<u64>, Vec<usize>)> = Vec::new();
        for index in order {
            let (pack, blob) = (wanted[index].1.pack, range(&wanted[index].1));
            match requests.last_mut() {
                Some((span, members))
                    if wanted[members[0]].1.pack == pack
                        && blob.start <= span.end + GAP_BYTES_MAX
                        && blob.end <= span.end.max(span.start + REQUEST_BYTES_MAX) =>
                {
                    span.end = span.end.max(blob.end);
                    members.push(index);
                }
                _ => requests.push((blob, vec![index])),
            }
        }
        // Fetch in the order in which the caller needs the blobs.
        requests.sort_by_cached_key(|(_, members)| members.iter().min().copied());
        let mut blobs = vec![None; wanted.len()];
        for (span, members) in requests {
            let parts = members.iter().map(|index| range(&wanted[*index].1)).collect();
            let request = self.fetch(wanted[members[0]].1.pack, span, parts);
            for (position, index) in members.into_iter().enumerate() {
                blobs[index] = Some(Blob {
                    repository: self.repository.clone(),
                    id: wanted[index].0,
                    location: wanted[index].1,
                    request: request.clone(),
                    position,
                });
            }
        }
        blobs.into_iter().flatten().collect()
    }

    fn fetch(&self, pack: Id, span: Range<u64>, parts: Vec<Range<u64>>) -> Task<Vec<Vec<u8>>> {
        let repository = self.repository.clone();
        self.requests.spawn(move || {
            let bytes = repository.read_pack(pack, span.clone())?;
            let copy = |part: Range<u64>| {
                bytes[(part.start - span.start) as usize..(part.end - span.start) as usize].to_vec()
            };
            Ok(parts.into_iter().map(copy).collect())
        })
    }
}
