//! Runs the planner in simulated time, with the real state machine and a model of Ceph. `hostN` has `osd.N` and a monitor.

/// A message with these fields, and defaults for the others.
macro_rules! message {
    ($name:ident $(, $field:ident: $value:expr)*) => {{
        #[allow(clippy::needless_update, clippy::useless_conversion)]
        let message = drover_proto::v1::$name { $($field: $value.into(),)* ..Default::default() };
        message
    }};
}

mod gate;
mod records;
mod removal;
mod world;
