//! The commands about Ceph on the hosts. Only the leader judges Ceph's answers; these handlers record its decisions.
//!
//! A handler changes a copy of the records, and `records` stores the copy after all checks have passed.

mod gate;
mod join;
mod notes;
mod records;
mod removal;
mod validate;
