//! Captures the log output of the in-process controllers.

use std::io::{self, Write};
use std::sync::{Arc, LazyLock, Mutex};

#[derive(Clone, Default)]
pub struct Log(Arc<Mutex<Vec<u8>>>);

impl Log {
    /// Starts capturing the log. Tests in one process share the log, and find their lines by request id.
    pub fn capture() -> Self {
        static LOG: LazyLock<Log> = LazyLock::new(|| {
            let log = Log::default();
            let writer = log.clone();
            tracing_subscriber::fmt()
                .with_env_filter("drover_controller=debug")
                .with_ansi(false)
                .with_writer(move || writer.clone())
                .init();
            log
        });
        Self::clone(&LOG)
    }

    pub fn text(&self) -> String {
        String::from_utf8(self.0.lock().unwrap().clone()).unwrap()
    }
}

impl Write for Log {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
