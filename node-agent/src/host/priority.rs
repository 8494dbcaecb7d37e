//! Keeps guests and bulk work from inheriting the agent's CPU and I/O priority, which its systemd unit raises.

pub(crate) use drover_priority::reset;

/// Runs `work` on a new thread with normal priorities, and waits for it.
pub(crate) fn as_normal<T: Send>(work: impl FnOnce() -> T + Send) -> T {
    if !drover_priority::is_raised() {
        return work();
    }
    let runtime = tokio::runtime::Handle::try_current();
    let work = || {
        let _entered = runtime.as_ref().map(|runtime| runtime.enter());
        reset();
        work()
    };
    std::thread::scope(|scope| scope.spawn(work).join())
        .unwrap_or_else(|panic| std::panic::resume_unwind(panic))
}
