//! Limits on the number of concurrent screen sessions and volume exports per controller.

use std::sync::Arc;

use drover_proto::{ApiError, Code};
use parking_lot::Mutex;

/// A total limit and a lower per-caller limit, so that one caller cannot take all slots.
pub(crate) struct Places {
    /// Plural name of the limited resource, for error messages.
    what: &'static str,
    total_max: usize,
    of_caller_max: usize,
    callers: Arc<Mutex<Vec<String>>>,
}

/// An acquired slot, released on drop.
pub(crate) struct Place {
    callers: Arc<Mutex<Vec<String>>>,
    caller: String,
}

impl Places {
    /// Limits for viewers, screenshots and typing requests. Each may hold a screen image of up to 16 MiB.
    pub(crate) fn screens() -> Self {
        Self::new("screens", 128, 32)
    }

    /// Limits for volume exports. Each export holds a connection to an agent and an open file on that host.
    pub(crate) fn exports() -> Self {
        Self::new("exports", 32, 8)
    }

    fn new(what: &'static str, total_max: usize, of_caller_max: usize) -> Self {
        Self {
            what,
            total_max,
            of_caller_max,
            callers: Arc::default(),
        }
    }

    pub(crate) fn take(&self, caller: String) -> Result<Place, ApiError> {
        let Self {
            what,
            total_max,
            of_caller_max,
            ..
        } = *self;
        let mut taken = self.callers.lock();
        let message = if taken.iter().filter(|other| **other == caller).count() >= of_caller_max {
            format!(
                "{caller} has {of_caller_max} {what} open at this controller, which is the most; close one"
            )
        } else if taken.len() >= total_max {
            format!("this controller serves {total_max} {what}, which is the most; use another controller")
        } else {
            taken.push(caller.clone());
            let callers = self.callers.clone();
            return Ok(Place { callers, caller });
        };
        Err(ApiError::new(Code::DeviceBusy, message))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = self.callers.lock();
        if let Some(at) = taken.iter().position(|caller| *caller == self.caller) {
            taken.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn slots_are_limited_per_caller_and_in_total() {
        let places = Places::screens();
        let take_all = |caller: &str| std::iter::from_fn(|| places.take(caller.to_owned()).ok()).collect();
        let mut taken: [Vec<Place>; 5] = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [32, 32, 32, 32, 0]);
        taken[0].pop();
        assert_eq!(take_all("e").len(), 1);
    }
}
