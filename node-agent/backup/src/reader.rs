//! Fetches blobs in the background, with one request for blobs that lie close together in a pack.

use std::collections::BTreeSet;
use std::ops::Range;
use std::sync::Arc;

use drover_proto::ApiError;

use crate::format::id::Id;
use crate::format::seal::sealed_bytes_max;
use crate::format::{damaged, split_damage};
use crate::index::{Index, Location};
use crate::repository::Repository;
use crate::tasks::{Pool, REQUESTS_MAX, Task};

/// Reading over a gap of this size is cheaper than another request.
const GAP_BYTES_MAX: u64 = 256 << 10;
/// The size of a request for several blobs. Each request that is under way needs about twice this much memory.
const REQUEST_BYTES_MAX: u64 = 1 << 20;

pub struct Reader {
    repository: Arc<Repository>,
    index: Arc<Index>,
    requests: Pool,
}

/// A blob that the index lists.
#[derive(Clone, Copy)]
pub struct Located {
    id: Id,
    /// The copy that is tried first.
    pub location: Location,
    /// Identifies the blob within its index, and is below [`Index::entries`].
    pub number: usize,
    /// The size limit of its content.
    pub bytes_max: usize,
}

/// Each blob of a request: its sealed content, or its damage.
type Request = Task<Vec<Result<Vec<u8>, ApiError>>>;

/// A blob that was requested.
#[derive(Clone)]
pub struct Blob {
    repository: Arc<Repository>,
    index: Arc<Index>,
    pub located: Located,
    request: Request,
    /// This blob's position in the request.
    position: usize,
}

impl Blob {
    /// Waits for the blob, checks its hash, and parses its content. If it is damaged, tries its other copies.
    pub fn open<T>(&self, parse: impl FnOnce(Vec<u8>) -> Result<T, ApiError>) -> Result<T, ApiError> {
        let content = match split_damage(self.first_copy())? {
            Ok(content) => content,
            Err(cause) => self.other_copy()?.ok_or(cause)?,
        };
        parse(content).map_err(|error| self.blame(error))
    }

    fn first_copy(&self) -> Result<Vec<u8>, ApiError> {
        let location = &self.located.location;
        let sealed = self.request.wait()?[self.position].as_ref();
        let sealed = sealed.map_err(Clone::clone)?;
        self.unseal(location, sealed).map_err(|error| self.blame(error))
    }

    fn other_copy(&self) -> Result<Option<Vec<u8>>, ApiError> {
        for copy in self.index.copies(self.located.id)? {
            if copy != self.located.location
                && fits(&copy, self.located.bytes_max)
                && let Ok(sealed) = split_damage(self.repository.read_pack(copy.pack, range(&copy)))?
                && let Ok(content) = split_damage(self.unseal(&copy, &sealed))?
            {
                return Ok(Some(content));
            }
        }
        Ok(None)
    }

    fn unseal(&self, location: &Location, sealed: &[u8]) -> Result<Vec<u8>, ApiError> {
        let cipher = &self.repository.cipher;
        cipher.open_blob(self.located.id, sealed, location.uncompressed_length)
    }

    fn blame(&self, error: ApiError) -> ApiError {
        let Located { id, location, .. } = self.located;
        let what = format!("blob {} in pack {}", id.short(), location.pack.short());
        self.repository.blame(&what, error)
    }
}

fn fits(location: &Location, bytes_max: usize) -> bool {
    location.uncompressed_length as usize <= bytes_max
        && location.length as usize <= sealed_bytes_max(bytes_max)
}

fn range(location: &Location) -> Range<u64> {
    let start = u64::from(location.offset);
    start..start + u64::from(location.length)
}

impl Reader {
    pub fn new(repository: Arc<Repository>, index: Index) -> Self {
        Self {
            repository,
            index: Arc::new(index),
            requests: Pool::new(REQUESTS_MAX),
        }
    }

    /// Finds a blob whose content may have at most `bytes_max` bytes.
    pub fn locate(&self, id: Id, bytes_max: usize) -> Result<Located, ApiError> {
        let cause = match self.index.get(id)? {
            None => "no index lists it".into(),
            Some((number, location)) if fits(&location, bytes_max) => {
                return Ok(Located {
                    id,
                    location,
                    number,
                    bytes_max,
                });
            }
            Some(_) => format!("it is larger than {bytes_max} bytes"),
        };
        Err(self
            .repository
            .blame(&format!("blob {}", id.short()), damaged(cause)))
    }

    /// All places where a blob is stored.
    pub fn copies(&self, id: Id) -> Result<BTreeSet<Location>, ApiError> {
        self.index.copies(id)
    }

    /// Begins to fetch one blob.
    pub fn request_one(&self, id: Id, bytes_max: usize) -> Result<Blob, ApiError> {
        Ok(self.request(&[self.locate(id, bytes_max)?]).remove(0))
    }

    /// Begins to fetch these blobs, and returns them in the same order. The caller bounds the sum of their lengths.
    pub fn request(&self, wanted: &[Located]) -> Vec<Blob> {
        let mut order: Vec<usize> = (0..wanted.len()).collect();
        order.sort_by_key(|index| wanted[*index].location);
        let mut requests: Vec<(Range<u64>, Vec<usize>)> = Vec::new();
        for index in order {
            let (pack, blob) = (wanted[index].location.pack, range(&wanted[index].location));
            match requests.last_mut() {
                Some((span, members))
                    if wanted[members[0]].location.pack == pack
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
            let parts = members
                .iter()
                .map(|index| range(&wanted[*index].location))
                .collect();
            let request = self.fetch(wanted[members[0]].location.pack, span, parts);
            for (position, index) in members.into_iter().enumerate() {
                blobs[index] = Some(Blob {
                    repository: self.repository.clone(),
                    index: self.index.clone(),
                    located: wanted[index],
                    request: request.clone(),
                    position,
                });
            }
        }
        blobs.into_iter().flatten().collect()
    }

    fn fetch(&self, pack: Id, span: Range<u64>, parts: Vec<Range<u64>>) -> Request {
        let repository = self.repository.clone();
        self.requests.spawn(move || {
            let Ok(bytes) = split_damage(repository.read_pack_at_most(pack, span.clone()))? else {
                // A bad sector fails the whole request, but only one of its blobs.
                return parts
                    .into_iter()
                    .map(|part| split_damage(repository.read_pack(pack, part)))
                    .collect();
            };
            let bytes = bytes.ok_or_else(|| repository.missing_pack(pack))?;
            let copy = |part: Range<u64>| {
                let within = (part.start - span.start) as usize..(part.end - span.start) as usize;
                bytes
                    .get(within)
                    .map(<[u8]>::to_vec)
                    .ok_or_else(|| repository.short_pack(pack))
            };
            Ok(parts.into_iter().map(copy).collect())
        })
    }
}
