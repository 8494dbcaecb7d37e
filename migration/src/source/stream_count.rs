//! The number of page streams that a source begins with, and the number that it opens.
//!
//! A stream keeps a processor busy on either side. A few saturate most networks, so it begins with more only where the
//! host and the guest are large: each one costs a TLS handshake, and memory that is taken from the delta cache. A
//! high-latency link needs more streams for another reason: each has at most a socket buffer in flight.

use std::num::NonZero;
use std::thread;
use std::time::Duration;

use drover_proto::v1::MigrationOptions;

use crate::handshake::STREAMS_MAX;

/// Default number of streams, if the host has at least this many processors.
const STREAMS_USUAL: u32 = 4;
/// Maximum number of streams that send from the start. More would leave no memory for the delta cache.
const STREAMS_AUTO_MAX: u32 = 8;
/// Processors required per stream to exceed `STREAMS_USUAL`, so that most processors are left to the guests.
const PROCESSORS_PER_STREAM: u32 = 4;
/// Guest memory required per stream to exceed `STREAMS_USUAL`, in pages (4 GiB).
const PAGES_PER_STREAM: u64 = 1 << 20;

/// Round-trip time per added stream. With Linux's largest default send buffer (4 MiB), a stream has about 3 MiB in
/// flight, which gives 10 Gbit/s at this round-trip time.
const ROUND_TRIP_PER_STREAM: Duration = Duration::from_micros(2500);

/// Raises an automatic number of `streams` as far as a link with this round trip needs.
pub(super) fn for_round_trip(streams: u32, round_trip: Duration) -> u32 {
    let needed = round_trip.as_nanos() / ROUND_TRIP_PER_STREAM.as_nanos();
    match u32::try_from(needed).unwrap_or(u32::MAX) {
        0 | 1 => streams,
        needed => streams.max(needed.min(STREAMS_AUTO_MAX)),
    }
}

/// Guest memory per opened stream, in pages (1 GiB). A smaller guest is sent before more streams would be tried, and a
/// VMM's memory limit, which covers its socket buffers, grows with the guest.
const PAGES_PER_OPENED_STREAM: u64 = 1 << 18;

/// Maximum number of workers of a stream. The target's one thread for it decompresses about as fast as these compress.
const WORKERS_PER_STREAM: u32 = 2;

/// Number of streams to open if an automatic number of `streams` sends from the start. The others are used while they
/// raise the throughput. Half of the processors are left to the guests.
pub(super) fn with_reserve(streams: u32, processors: u32, pages: u64) -> u32 {
    let by_guest = u32::try_from(pages / PAGES_PER_OPENED_STREAM).unwrap_or(u32::MAX);
    by_guest.min(processors / 2).min(STREAMS_MAX).max(streams)
}

/// Number of workers for `streams` open streams whose pages may be compressed. Those beyond the streams are used while
/// they raise the throughput. Half of the processors are left to the guests.
pub(super) fn workers(streams: u32, processors: u32) -> u32 {
    (streams * WORKERS_PER_STREAM)
        .min(processors / 2)
        .min(STREAMS_MAX)
        .max(streams)
}

/// Number of processors that this process may use.
pub fn processors() -> u32 {
    let count = thread::available_parallelism().map_or(1, NonZero::get);
    u32::try_from(count).unwrap_or(u32::MAX)
}

/// Number of page streams to begin with: as chosen by the user, else by the number of processors and the guest's number
/// of `pages`. With 0 the control channel carries the pages, which equals a single encrypted stream.
pub fn streams_for(options: &MigrationOptions, pages: u64) -> u32 {
    let wanted = match options.streams {
        0 => automatic(processors(), pages),
        streams => streams.min(STREAMS_MAX),
    };
    // Post-copy keeps the control channel free for requested pages.
    if wanted == 1 && !options.plaintext && !options.allow_postcopy {
        0
    } else {
        wanted
    }
}

fn automatic(processors: u32, pages: u64) -> u32 {
    let by_guest = u32::try_from(pages / PAGES_PER_STREAM).unwrap_or(u32::MAX);
    let useful = by_guest.min(processors / PROCESSORS_PER_STREAM);
    useful.clamp(STREAMS_USUAL, STREAMS_AUTO_MAX).min(processors)
}

#[cfg(test)]
mod tests {
    use super::*;

    const GIB: u64 = 1 << 18;

    #[test]
    fn a_large_guest_gets_up_to_eight_streams_depending_on_host_cpus() {
        let streams = [1, 2, 8, 16, 32, 64, 256].map(|processors| automatic(processors, 1024 * GIB));
        assert_eq!(streams, [1, 2, 4, 4, 8, 8, 8]);
    }

    #[test]
    fn a_high_latency_link_gets_more_streams() {
        let streams = |usual| [0, 4, 10, 20, 300].map(|ms| for_round_trip(usual, Duration::from_millis(ms)));
        assert_eq!(streams(0), [0, 0, 4, 8, 8]);
        assert_eq!(streams(6), [6, 6, 6, 8, 8]);
    }

    #[test]
    fn a_small_guest_keeps_four_streams_on_a_large_host() {
        assert_eq!([1, 16, 32, 64].map(|gib| automatic(256, gib * GIB)), [4, 4, 8, 8]);
    }

    #[test]
    fn a_stream_gets_a_second_worker_only_on_a_large_host() {
        assert_eq!(
            [2, 8, 12, 64].map(|processors| workers(4, processors)),
            [4, 4, 6, 8]
        );
        assert_eq!(workers(32, 256), 32);
    }

    #[test]
    fn reserve_streams_need_a_large_host_and_a_large_guest() {
        assert_eq!(
            [4, 16, 64, 256].map(|processors| with_reserve(4, processors, 1024 * GIB)),
            [4, 8, 32, 32]
        );
        assert_eq!(
            [1, 16, 64].map(|gib| with_reserve(4, 256, gib * GIB)),
            [4, 16, 32]
        );
        assert_eq!(with_reserve(0, 1, 1024 * GIB), 0);
    }
}
