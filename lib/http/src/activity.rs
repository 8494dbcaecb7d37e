//! Tells a slow connection from a stalled one.

use std::io::{self, IoSlice};
use std::pin::{Pin, pin};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll};
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::{Instant, timeout};

use crate::connection::Stream;
use crate::error::HttpError;

/// The time at which a connection last moved a byte.
#[derive(Clone)]
pub(crate) struct Activity(Arc<Mutex<Instant>>);

impl Activity {
    /// Returns `stream` with its activity.
    pub(crate) fn watch(stream: Stream) -> (Stream, Self) {
        let activity = Self(Arc::new(Mutex::new(Instant::now())));
        (Box::new(Watched(stream, activity.clone())), activity)
    }

    fn last(&self) -> MutexGuard<'_, Instant> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn note<T>(&self, poll: Poll<T>) -> Poll<T> {
        if poll.is_ready() {
            *self.last() = Instant::now();
        }
        poll
    }

    /// Awaits `work`, but gives up once no byte has moved for `stall_max`.
    pub(crate) async fn unless_stalled<T>(
        &self,
        stall_max: Duration,
        work: impl Future<Output = T>,
    ) -> Result<T, HttpError> {
        let mut work = pin!(work);
        let mut left = stall_max;
        while !left.is_zero() {
            if let Ok(outcome) = timeout(left, &mut work).await {
                return Ok(outcome);
            }
            left = stall_max.saturating_sub(self.last().elapsed());
        }
        Err(HttpError::Timeout(stall_max))
    }
}

struct Watched(Stream, Activity);

impl AsyncRead for Watched {
    fn poll_read(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let Self(stream, activity) = self.get_mut();
        activity.note(Pin::new(stream).poll_read(context, buffer))
    }
}

impl AsyncWrite for Watched {
    fn poll_write(self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_vectored(context, &[IoSlice::new(bytes)])
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        context: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let Self(stream, activity) = self.get_mut();
        activity.note(Pin::new(stream).poll_write_vectored(context, slices))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(context)
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::time::sleep;

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn slow_transfers_complete_and_a_stalled_one_times_out() {
        const STALL_MAX: Duration = Duration::from_secs(120);
        let (ours, mut theirs) = tokio::io::duplex(1);
        let (mut ours, activity) = Activity::watch(Box::new(ours));
        tokio::spawn(async move {
            for _ in 0..10 {
                sleep(STALL_MAX / 2).await;
                theirs.read_u8().await.unwrap();
            }
            for pause in [STALL_MAX / 3; 10].into_iter().chain([STALL_MAX * 2]) {
                sleep(pause).await;
                theirs.write_u8(1).await.unwrap();
            }
        });
        let exchange = async {
            ours.write_all(&[0; 10]).await.unwrap();
            ours.read_exact(&mut [0; 10]).await.unwrap();
        };
        activity.unless_stalled(STALL_MAX, exchange).await.unwrap();
        assert!(activity.unless_stalled(STALL_MAX, ours.read_u8()).await.is_err());
    }
}
