//! Containers that clone in constant time. So readers work on a copy of the state, and never block `apply`.

mod map;
mod table;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

pub(crate) use self::map::Map;
pub use self::map::rows_visited;
pub(crate) use self::table::{Row, Table, Tag};

/// A value that rarely changes. Copies share it until one of them changes it.
#[derive(Clone, Debug, Default, PartialEq)]
pub(crate) struct CopyOnWrite<T>(Arc<T>);

impl<T> CopyOnWrite<T> {
    /// Whether both values still share one allocation: neither was mutably borrowed since the clone.
    pub(crate) fn is_shared_with(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0, &other.0)
    }
}

impl<T> From<T> for CopyOnWrite<T> {
    fn from(value: T) -> Self {
        Self(Arc::new(value))
    }
}

impl<T> Deref for CopyOnWrite<T> {
    type Target = T;

    fn deref(&self) -> &T {
        &self.0
    }
}

impl<T: Clone> DerefMut for CopyOnWrite<T> {
    fn deref_mut(&mut self) -> &mut T {
        Arc::make_mut(&mut self.0)
    }
}
