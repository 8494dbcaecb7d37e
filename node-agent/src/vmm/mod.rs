//! The VMMs of this host. Each has an [`id`], a [`handle`] through which it is called, and a [`task`] that supervises it.
//! [`processes`] runs the [`installed`] program in its [`sandbox`].

pub mod handle;
pub mod id;
pub mod installed;
pub mod processes;
pub mod reports;
pub mod sandbox;
pub mod seed;
pub mod task;
