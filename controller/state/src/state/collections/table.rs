//! A map that keeps an index of its rows, and records which of them were changed.
//!
//! The index is maintained automatically. It may be stale for one row only, the *open* row that `get_mut` last
//! returned. Changing another row closes that row. Until then, each query corrects its own result.

use std::borrow::{Borrow, Cow};
use std::collections::BTreeSet;
use std::fmt::Debug;
use std::ops::Deref;

use super::Map;

/// An index key of a row: its kind, a name, and a number by which the matching rows are sorted.
pub(crate) type Tag<'a, By> = (By, &'a str, u64);

/// The value of a [`Table`].
pub(crate) trait Row: Clone + PartialEq {
    /// The kinds of index keys for this row type.
    type By: Copy + Ord + Debug;
    /// Aggregates over all rows.
    type Totals: Clone + Default + PartialEq + Debug;

    fn tags(&self) -> Vec<Tag<'_, Self::By>>;

    /// Corrects the totals after a row was added, changed or removed.
    fn count(_totals: &mut Self::Totals, _old: Option<&Self>, _new: Option<&Self>) {}
}

/// The sort numbers and keys of all rows with a given tag.
type Tagged<K> = Map<(u64, K), ()>;

#[derive(Clone, Debug, PartialEq)]
struct Index<K: Ord, By: Ord, Totals> {
    tagged: Map<(By, String), Tagged<K>>,
    totals: Totals,
}

impl<K: Ord + Clone, By: Ord + Copy, Totals> Index<K, By, Totals> {
    fn update<V: Row<By = By, Totals = Totals>>(&mut self, key: &K, old: Option<&V>, new: Option<&V>) {
        V::count(&mut self.totals, old, new);
        let [old, new] = [old, new].map(|row| row.map(V::tags).unwrap_or_default());
        if old == new {
            return;
        }
        let [old, new] = [old, new].map(BTreeSet::from_iter);
        for &(by, name, number) in old.difference(&new) {
            self.tagged.adjust((by, name.to_owned()), |rows| {
                rows.remove(&(number, key.clone()));
            });
        }
        for &(by, name, number) in new.difference(&old) {
            self.tagged.adjust((by, name.to_owned()), |rows| {
                rows.insert((number, key.clone()), ())
            });
        }
    }
}

#[derive(Clone, Debug)]
pub(crate) struct Table<K: Ord, V: Row> {
    rows: Map<K, V>,
    index: Index<K, V::By, V::Totals>,
    /// The key of the row last returned by `get_mut`, and a copy of the rows as they were last indexed.
    open: Option<(K, Map<K, V>)>,
    /// The keys that the current command may have changed.
    changed: BTreeSet<K>,
    /// The keys that earlier commands of the batch may have changed.
    changed_earlier: BTreeSet<K>,
}

impl<K: Ord, V: Row> Default for Table<K, V> {
    fn default() -> Self {
        Self {
            rows: Map::default(),
            index: Index {
                tagged: Map::default(),
                totals: V::Totals::default(),
            },
            open: None,
            changed: BTreeSet::new(),
            changed_earlier: BTreeSet::new(),
        }
    }
}

impl<K: Ord + Clone, V: Row> FromIterator<(K, V)> for Table<K, V> {
    fn from_iter<I: IntoIterator<Item = (K, V)>>(rows: I) -> Self {
        let mut table = Self::default();
        for (key, row) in rows {
            table.store(key, row);
        }
        table
    }
}

impl<K: Ord + Clone, V: Row> PartialEq for Table<K, V> {
    fn eq(&self, other: &Self) -> bool {
        self.rows == other.rows && self.index() == other.index()
    }
}

impl<K: Ord, V: Row> Deref for Table<K, V> {
    type Target = Map<K, V>;

    fn deref(&self) -> &Map<K, V> {
        &self.rows
    }
}

impl<K: Ord + Clone, V: Row> Table<K, V> {
    fn index(&self) -> Cow<'_, Index<K, V::By, V::Totals>> {
        let mut index = Cow::Borrowed(&self.index);
        if let Some((key, before)) = &self.open {
            index.to_mut().update(key, before.get(key), self.rows.get(key));
        }
        index
    }

    /// Brings the index up to date, which makes the following queries cheaper.
    pub(crate) fn close(&mut self) {
        if let Some((key, before)) = self.open.take() {
            self.index.update(&key, before.get(&key), self.rows.get(&key));
        }
    }

    fn store(&mut self, key: K, row: V) {
        self.index.update(&key, self.rows.get(&key), Some(&row));
        self.rows.insert(key, row);
    }

    pub(crate) fn totals(&self) -> V::Totals {
        let mut totals = self.index.totals.clone();
        if let Some((key, before)) = &self.open {
            V::count(&mut totals, before.get(key), self.rows.get(key));
        }
        totals
    }

    /// The sort numbers and keys of the rows indexed under `by` and `name`.
    pub(crate) fn tagged(&self, by: V::By, name: &str) -> Tagged<K> {
        let mut tagged = self
            .index
            .tagged
            .get(&(by, name.to_owned()))
            .cloned()
            .unwrap_or_default();
        let Some((key, before)) = &self.open else {
            return tagged;
        };
        let [old, new] = [before, &self.rows].map(|rows| {
            let mut tags = rows.get(key).map(V::tags).unwrap_or_default();
            tags.retain(|tag| (tag.0, tag.1) == (by, name));
            tags
        });
        if old != new {
            for (_, _, number) in old {
                tagged.remove(&(number, key.clone()));
            }
            for (_, _, number) in new {
                tagged.insert((number, key.clone()), ());
            }
        }
        tagged
    }

    /// The rows indexed under `by` and `name`, ordered by sort number and key.
    pub(crate) fn find(&self, by: V::By, name: &str) -> std::vec::IntoIter<&V> {
        let tagged = self.tagged(by, name);
        let rows: Vec<&V> = tagged.keys().filter_map(|(_, key)| self.rows.get(key)).collect();
        rows.into_iter()
    }

    pub(crate) fn get_mut<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<&mut V>
    where
        K: Borrow<Q>,
    {
        if self
            .open
            .as_ref()
            .is_none_or(|(open, _)| Borrow::<Q>::borrow(open) != key)
        {
            self.close();
            let (key, _) = self.rows.get_key_value(key)?;
            self.changed.insert(key.clone());
            self.open = Some((key.clone(), self.rows.clone()));
        }
        self.rows.get_mut(key)
    }

    pub(crate) fn insert(&mut self, key: K, row: V) -> Option<V> {
        self.close();
        self.changed.insert(key.clone());
        let old = self.rows.get(&key).cloned();
        self.store(key, row);
        old
    }

    pub(crate) fn remove<Q: Ord + ?Sized>(&mut self, key: &Q) -> Option<V>
    where
        K: Borrow<Q>,
    {
        self.close();
        let (owned, row) = self.rows.get_key_value(key)?;
        self.index.update(owned, Some(row), None);
        self.changed.insert(owned.clone());
        self.rows.remove(key)
    }

    pub(crate) fn retain(&mut self, keeps: impl Fn(&K, &V) -> bool) {
        for (key, _) in self.rows.clone().iter().filter(|(key, row)| !keeps(key, row)) {
            self.remove(key);
        }
    }

    pub(crate) fn update_all(&mut self, mut change: impl FnMut(&mut V)) {
        for key in self.rows.clone().keys() {
            self.get_mut(key).map(&mut change);
        }
    }

    /// The keys of the rows that may have changed since the last [`Self::end_command`] or [`Self::take_changes`].
    pub(crate) fn changed_keys(&self) -> impl Iterator<Item = &K> {
        self.changed.iter()
    }

    /// Adds a row to [`Self::changed_keys`], because an object that refers to it has changed.
    pub(crate) fn touch(&mut self, key: K) {
        self.changed.insert(key);
    }

    /// Ends change tracking for the current command of a batch.
    pub(crate) fn end_command(&mut self) {
        self.close();
        self.changed_earlier.extend(std::mem::take(&mut self.changed));
    }

    /// The keys of the rows that differ from `before`, a copy from the time of the last call.
    pub(crate) fn take_changes(&mut self, before: &Self) -> BTreeSet<K> {
        self.end_command();
        let mut keys = std::mem::take(&mut self.changed_earlier);
        keys.retain(|key| self.rows.get(key) != before.rows.get(key));
        keys
    }
}
