//! Tests the cluster's clock, settings, feature levels and shutdown.

mod clock;
mod field_levels;
mod ids;
mod receipt_levels;
mod releases;
mod settings;
mod shutdown;
