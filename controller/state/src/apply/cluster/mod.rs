//! The cluster itself: its controllers, clock, settings and shutdown.

mod clock;
mod controllers;
mod policy;
mod settings;
mod shutdown;
