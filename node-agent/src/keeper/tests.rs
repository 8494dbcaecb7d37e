//! The agent's supervision of a keeper that hangs, on a paused clock.

use std::io;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use drover_pki::{Link, PendingAnswer, Transport};
use drover_proto::v1::Lineage;
use tokio::sync::mpsc;
use tokio::time::{Instant, timeout};
use tonic::body::Body;
use tonic::codegen::http::Request;

use super::handle::KeeperHandle;
use super::keepers::Keepers;
use super::supervision::supervise;
use crate::tests_support::idle_agent;

struct NoAnswer;

impl Transport for NoAnswer {
    fn call(&self, _: Request<Body>) -> PendingAnswer {
        Box::pin(std::future::pending())
    }
}

/// Keepers that never answer.
struct HungKeepers {
    is_running: AtomicBool,
    events: mpsc::UnboundedSender<&'static str>,
}

#[tonic::async_trait]
impl Keepers for HungKeepers {
    fn build(&self) -> String {
        String::new()
    }

    async fn start(&self) -> io::Result<bool> {
        let is_new = !self.is_running.swap(true, Ordering::SeqCst);
        if is_new {
            let _ = self.events.send("started");
        }
        Ok(is_new)
    }

    fn link(&self) -> Link {
        Link::over(Arc::new(NoAnswer))
    }

    async fn kill(&self) -> io::Result<()> {
        self.is_running.store(false, Ordering::SeqCst);
        let _ = self.events.send("killed");
        Ok(())
    }
}

#[tokio::test]
async fn each_hung_keeper_is_killed_after_half_a_minute_and_replaced() {
    let (mut context, _files) = idle_agent().await;
    let (events, mut seen) = mpsc::unbounded_channel();
    let keepers: Arc<dyn Keepers> = Arc::new(HungKeepers {
        is_running: AtomicBool::new(true),
        events,
    });
    context.keeper = KeeperHandle::new(Some(keepers), Lineage::default());
    tokio::time::pause();
    tokio::spawn(supervise(Arc::new(context)));
    for _ in 0..2 {
        for (event, seconds) in [("killed", 25..40), ("started", 0..5)] {
            let since = Instant::now();
            let next = timeout(Duration::from_secs(60), seen.recv()).await;
            assert_eq!(next, Ok(Some(event)));
            let waited = since.elapsed();
            assert!(seconds.contains(&waited.as_secs()), "{event} after {waited:?}");
        }
    }
}
