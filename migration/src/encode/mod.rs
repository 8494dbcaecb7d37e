//! Reduces the amount of data: pages that the target has in an older version are sent as deltas ([`delta`], computed
//! from the [`cache`]), and a [`packer`] compresses batches ([`compress`]) as strongly as the time allows in which the
//! link is busy anyway ([`budget`], [`selector`]).
//!
//! ```text
//!  pages of a job ─▶ zero? ─▶ cached and little changed? ─▶ Deltas
//!                     │            │ no
//!                     ▼            ▼
//!                   Zeros     time to compress? ─▶ CompressedPages, else Pages
//! ```
//!
//! The encodings that the target supports are negotiated as features ([`crate::handshake::feature`]).

pub mod budget;
pub mod cache;
pub mod compress;
pub mod delta;
pub mod packer;
pub mod selector;
