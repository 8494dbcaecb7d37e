//! Rules for VM backups. `apply::backups` changes the state, and [`crate::backup_planner`] decides what begins next.
//!
//! | file | content |
//! | --- | --- |
//! | `settings` | checks of stores and policies, and the secrets that a worker gets |
//! | `catalog` | lookup of backups by VM name, and their status |
//! | `health` | which backups are damaged, missing, protected or expired |
//! | `problems` | what is wrong with the backups of a VM |
//! | `saved` | validation of metadata from a repository |
//! | `tasks` | which host can do a task, and when an attempt is no longer valid |
//! | `due` | the scheduled work |
//! | `audits` | how much of its disks a scheduled backup audits |
//! | `pools` | the pools of restored volumes |

pub(crate) mod audits;
pub(crate) mod catalog;
pub(crate) mod due;
pub(crate) mod health;
pub(crate) mod pools;
pub(crate) mod problems;
pub(crate) mod saved;
pub(crate) mod settings;
pub(crate) mod tasks;

pub use catalog::backups_not_found;
pub use saved::{check_saved_size, checked_backup};
pub use settings::{WEEKDAYS, checked_store, minutes_of, repository_access, store_access, store_fault};
