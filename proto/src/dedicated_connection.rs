//! A connection that carries one stream and closes when its owner drops it.
//!
//! HTTP/2 does not signal that responses are no longer read while the request is still being sent, and sending never
//! ends if the peer accepts no data. A proxy therefore gives each stream its own connection (passing
//! [`DedicatedConnection::tasks`] to the `Endpoint`), and keeps the connection together with the response stream.

use std::sync::{Arc, Mutex, PoisonError};

use hyper::rt::Executor;
use tokio::task::JoinSet;

/// Owns the tasks of a connection that carries one stream. Dropping it closes the connection.
#[derive(Default)]
pub struct DedicatedConnection(Tasks);

/// The executor that runs the connection's tasks.
#[derive(Clone, Default)]
pub struct Tasks(Arc<Mutex<JoinSet<()>>>);

impl DedicatedConnection {
    /// The executor to pass to `tonic::transport::Endpoint::executor`.
    pub fn tasks(&self) -> Tasks {
        self.0.clone()
    }
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for Tasks {
    fn execute(&self, task: F) {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).spawn(task);
    }
}

impl Drop for DedicatedConnection {
    fn drop(&mut self) {
        let mut tasks = self.0.0.lock().unwrap_or_else(PoisonError::into_inner);
        tasks.abort_all();
    }
}
