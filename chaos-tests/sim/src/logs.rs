//! Prints the logs of controllers and agents with simulated time. The usual subscriber reads clocks and random numbers,
//! which would change the run.

use std::fmt::{Debug, Write as _};

use tracing::field::{Field, Visit};
use tracing::span::{Attributes, Id, Record};
use tracing::{Event, Level, Metadata, Subscriber};

use crate::kernel::{self, ProcessId};
use crate::timeline::{print_line, stamped};

/// Prints events of this level and the more important ones.
pub struct Logs(pub Level);

impl Subscriber for Logs {
    fn enabled(&self, metadata: &Metadata<'_>) -> bool {
        let least = if metadata.target().starts_with("drover") {
            self.0
        } else {
            Level::ERROR
        };
        metadata.is_event() && *metadata.level() <= least
    }

    fn event(&self, event: &Event<'_>) {
        let process = kernel::running_process().map_or_else(String::new, ProcessId::name);
        let mut line = Line(format!("    {process} {}", event.metadata().level()));
        event.record(&mut line);
        print_line(&stamped(kernel::now(), &line.0));
    }

    fn new_span(&self, _: &Attributes<'_>) -> Id {
        Id::from_u64(1)
    }

    fn record(&self, _: &Id, _: &Record<'_>) {}

    fn record_follows_from(&self, _: &Id, _: &Id) {}

    fn enter(&self, _: &Id) {}

    fn exit(&self, _: &Id) {}
}

struct Line(String);

impl Visit for Line {
    fn record_debug(&mut self, field: &Field, value: &dyn Debug) {
        // Writing to a string cannot fail.
        let _ = match field.name() {
            "message" => write!(self.0, " {value:?}"),
            name => write!(self.0, " {name}={value:?}"),
        };
    }
}
