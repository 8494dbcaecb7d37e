//! Pools with their volumes and snapshots.
//!
//! The agent's tasks, such as the [`jobs`], use storage through one trait, which [`linux`] implements with a [`backend`] for
//! each pool: a folder ([`pools`], [`volumes`], [`snapshots`]) or [`ceph`].

pub mod backend;
pub mod ceph;
pub mod content;
pub mod jobs;
pub mod linux;
pub mod pools;
pub mod qcow2_export;
pub mod snapshots;
pub mod volumes;
