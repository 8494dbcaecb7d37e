//! Handlers for volumes and images.
//!
//! | file | what |
//! | --- | --- |
//! | `volumes` | volumes |
//! | `exports` | probes NBD exports for new volumes |
//! | `images` | brings images to the hosts and removes them |

pub(super) mod exports;
pub(super) mod images;
pub(super) mod volumes;
