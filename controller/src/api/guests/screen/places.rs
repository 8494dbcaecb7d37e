//! The bound on the screens that one controller serves at the same time: each has a copy of a picture, of up to 16 MiB.

use std::sync::{Arc, Mutex};

use drover_proto::{ApiError, Code};

use super::link::lock;

const PLACES_MAX: usize = 128;
/// One caller cannot take all places.
const PLACES_OF_CALLER_MAX: usize = 32;

/// The caller of each viewer, screenshot and typing request.
#[derive(Clone, Default)]
pub(crate) struct Places(Arc<Mutex<Vec<String>>>);

/// One of them, until it is dropped.
pub(super) struct Place {
    places: Places,
    caller: String,
}

impl Places {
    pub(super) fn take(&self, caller: String) -> Result<Place, ApiError> {
        let mut taken = lock(&self.0);
        let message = if taken.iter().filter(|other| **other == caller).count() >= PLACES_OF_CALLER_MAX {
            format!(
                "{caller} has {PLACES_OF_CALLER_MAX} screens open at this controller, which is the most; close one"
            )
        } else if taken.len() >= PLACES_MAX {
            format!("this controller serves {PLACES_MAX} screens, which is the most; use another controller")
        } else {
            taken.push(caller.clone());
            let places = self.clone();
            return Ok(Place { places, caller });
        };
        Err(ApiError::new(Code::DeviceBusy, message))
    }
}

impl Drop for Place {
    fn drop(&mut self) {
        let mut taken = lock(&self.places.0);
        if let Some(at) = taken.iter().position(|caller| *caller == self.caller) {
            taken.swap_remove(at);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn places_are_bounded_for_each_caller_and_in_total() {
        let places = Places::default();
        let take_all = |caller: &str| std::iter::from_fn(|| places.take(caller.to_owned()).ok()).collect();
        let mut taken: [Vec<Place>; 5] = ["a", "b", "c", "d", "e"].map(take_all);
        assert_eq!(taken.each_ref().map(Vec::len), [32, 32, 32, 32, 0]);
        taken[0].pop();
        assert_eq!(take_all("e").len(), 1);
    }
}
