//! An ordered map whose copies share their nodes, with the method names of `BTreeMap`.

use std::borrow::Borrow;
use std::cell::Cell;
use std::ops::Bound;

use rpds::RedBlackTreeMapSync;

thread_local! {
    static VISITED: Cell<u64> = const { Cell::new(0) };
}

/// Number of entries of the state that this thread has read, for tests that count work. Always 0 in release builds.
pub fn rows_visited() -> u64 {
    VISITED.get()
}

fn count_visit() {
    if cfg!(debug_assertions) {
        VISITED.set(VISITED.get() + 1);
    }
}

/// A persistent ordered map. Values are boxed, because an insertion copies the value onto the stack at each tree level.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Map<K: Ord, V>(RedBlackTreeMapSync<K, Box<V>>);

impl<K: Ord, V> Default for Map<K, V> {
    fn default() -> Self {
        Self(RedBlackTreeMapSync::new_sync())
    }
}

impl<K: Ord, V> FromIterator<(K, V)> for Map<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(entries: I) -> Self {
        Self(
            entries
                .into_iter()
                .map(|(key, value)| (key, Box::new(value)))
                .collect(),
        )
    }
}

impl<K: Ord + Clone, V: Clone> Map<K, V> {
    pub(crate) fn len(&self) -> usize {
        self.0.size()
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(crate) fn get_key_value<Q: Ord + ?Sized>(&self, key: &Q) -> Option<(&K, &V)>
    where
        K: Borrow<Q>,
    {
        count_visit();
        self.0.get_key_value(key).map(|(key, value)| (key, &**value))
    }

    pub(crate) fn get<Q: Ord + ?Sized>(&self, key: &Q) -> Option<&V>
    where
        K: Borrow<Q>,
    {
        self.get_key_value(key).map(|(_, value)| value)
    }

    pub(crate) fn contains_key<Q: Ord + ?Sized>(&self, key: &Q) -> bool
    where
        K: Borrow<Q>,
    {
        self.get(key).is_some()
    }

    pub(crate) fn iter(&self) -> impl DoubleEndedIterator<Item = (&K, &V)> {
        self.0
            .iter()
            .inspect(|_| count_visit())
            .map(|(key, value)| (key, &**value))
    }

    pub(crate) fn keys(&self) -> impl DoubleEndedIterator<Item = &K> {
        self.iter().map(|(key, _)| key)
    }

    pub(crate) fn values(&self) -> impl DoubleEndedIterator<Item = &V> {
        self.iter().map(|(_, value)| value)
    }

    /// The values whose keys are greater than `key`.
    pub(crate) fn after(&self, key: K) -> impl Iterator<Item = &V> {
        let entries = self.0.range((Bound::Excluded(key), Bound::Unbounded));
        entries.inspect(|_| count_visit()).map(|(_, value)| &**value)
    }

    /// The entries whose keys are at least `key`.
    pub(crate) fn starting_at(&self, key: K) -> impl Iterator<Item = (&K, &V)> {
        let entries = self.0.range((Bound::Included(key), Bound::Unbounded));
        entries
            .inspect(|_| count_visit())
            .map(|(key, value)| (key, &**value))
    }

    pub(crate) fn first(&self) -> Option<&V> {
        self.0.first().map(|(_, value)| &**value)
    }

    pub(crate) fn last(&self) -> Option<&V> {
        self.0.last().map(|(_, value)| &**value)
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        self.0.get_mut(key).map(Box::as_mut)
    }

    pub(crate) fn insert(&mut self, key: K, value: V) {
        self.0.insert_mut(key, Box::new(value));
    }

    /// Inserts a value, then evicts the lowest keys until at most `len_max` entries remain.
    pub(crate) fn push(&mut self, key: K, value: V, len_max: usize) {
        self.insert(key, value);
        while let Some((first, _)) = self.0.first().filter(|_| self.len() > len_max) {
            self.0.remove_mut(&first.clone());
        }
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        let value = self.get(key)?.clone();
        self.0.remove_mut(key);
        Some(value)
    }

    /// Changes the value of `key`. A missing value counts as the default, and the default is not stored.
    pub(crate) fn adjust(&mut self, key: K, change: impl FnOnce(&mut V))
    where
        V: Default + PartialEq,
    {
        if !self.contains_key(&key) {
            self.insert(key.clone(), V::default());
        }
        let value = self.get_mut(&key).expect("it was inserted");
        change(value);
        if *value == V::default() {
            self.0.remove_mut(&key);
        }
    }

    pub(crate) fn update_all(&mut self, mut change: impl FnMut(&mut V)) {
        for key in self.clone().keys() {
            self.get_mut(key).map(&mut change);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::Map;

    #[test]
    fn inserting_large_values_does_not_overflow_small_stack() {
        let fill = || {
            let mut map = Map::default();
            for key in 0..5_000 {
                map.push(key, [0_u8; 8 << 10], 4_096);
            }
            map.len()
        };
        let thread = std::thread::Builder::new().stack_size(256 << 10).spawn(fill);
        assert_eq!(thread.unwrap().join().unwrap(), 4_096);
    }
}
