//! Shows the side effects of a command: each once on standard error, and all of them in the JSON result.
//!
//! The client reports the effects of every change here, so a command needs no code for them. Standard error
//! serves scripts too, because a result may be an array, precede the change, or be missing after a failure.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, MutexGuard, PoisonError};

use drover_proto::side_effects::merge;
use drover_proto::v1;
use drover_views::SideEffectView;
use serde::Serialize;

use crate::text::readable;

/// The effects that this process has printed. It runs one command.
static REPORTED: Mutex<Vec<v1::SideEffect>> = Mutex::new(Vec::new());

static PRINTS_JSON: AtomicBool = AtomicBool::new(false);

/// Chooses whether each effect is printed as a JSON object on one line, like an error.
pub fn set_json(json: bool) {
    PRINTS_JSON.store(json, Ordering::Relaxed);
}

fn reported() -> MutexGuard<'static, Vec<v1::SideEffect>> {
    REPORTED.lock().unwrap_or_else(PoisonError::into_inner)
}

/// Prints the effects that are new, and keeps them for the result. Like warnings, they are also printed for scripts.
pub fn report(effects: &[v1::SideEffect]) {
    let mut all = reported();
    for effect in effects {
        let known = all.clone();
        merge(&mut all, [effect.clone()]);
        let has_grown =
            |(old, new): (&v1::SideEffect, &v1::SideEffect)| old.subject_count != new.subject_count;
        if all.len() > known.len() || known.iter().zip(all.iter()).any(has_grown) {
            print("side effect", &effect.clone().into());
        }
    }
}

/// Prints the effects that a dry run expects.
pub fn report_expected(effects: &[SideEffectView]) {
    for effect in effects {
        print("expected side effect", effect);
    }
}

fn print(label: &str, effect: &SideEffectView) {
    if PRINTS_JSON.load(Ordering::Relaxed) {
        let key = label.replace(' ', "_");
        eprintln!("{}", serde_json::json!({ key: effect }));
    } else {
        eprintln!("{label}: {}", readable(&effect.line()));
    }
}

/// A command's result with the key `side_effects`.
#[derive(Serialize)]
pub struct WithSideEffects<'a, T> {
    #[serde(flatten)]
    result: &'a T,
    side_effects: Vec<SideEffectView>,
}

/// Adds the reported effects to a result. `None` if there are none, or the result is no object or has its own.
pub fn added_to<T: Serialize>(result: &T) -> Option<WithSideEffects<'_, T>> {
    let effects = reported().clone();
    if effects.is_empty() {
        return None;
    }
    let json = serde_json::to_value(result).ok()?;
    (!json.as_object()?.contains_key("side_effects")).then(|| WithSideEffects {
        result,
        side_effects: SideEffectView::list(effects),
    })
}
