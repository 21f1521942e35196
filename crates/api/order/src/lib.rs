//! Sorting that is compiled once, for code off the hot paths.
//!
//! The standard library compiles about 6 kB of code for each call of `sort_by`, and for each `collect` into a `BTreeMap`,
//! which sorts first. These methods give the same results, with a dynamic call for each comparison.
//!
//! ```text
//! pods.order_by_key(|pod| pod.priority);
//! let by_name: BTreeMap<_, _> = pods.iter().map(|pod| (pod.name(), pod)).collect_ordered();
//! ```

use std::cmp::Ordering;

/// Stable sorts of a slice.
pub trait Order<T> {
    /// Like [`slice::sort_by`].
    fn order_by(&mut self, compare: impl FnMut(&T, &T) -> Ordering);

    /// Like [`slice::sort_by_cached_key`].
    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K);

    /// Like [`slice::sort_by_key`].
    fn order_by_key<K: Ord>(&mut self, mut key: impl FnMut(&T) -> K) {
        self.order_by(|left, right| key(left).cmp(&key(right)));
    }

    /// Like [`slice::sort`].
    fn order(&mut self)
    where
        T: Ord,
    {
        self.order_by(T::cmp);
    }
}

impl<T> Order<T> for [T] {
    fn order_by(&mut self, mut compare: impl FnMut(&T, &T) -> Ordering) {
        let sources = sorted_indexes(self.len(), &mut |left, right| compare(&self[left], &self[right]));
        permute(sources, &mut |left, right| self.swap(left, right));
    }

    fn order_by_cached_key<K: Ord>(&mut self, key: impl FnMut(&T) -> K) {
        let keys: Vec<K> = self.iter().map(key).collect();
        let sources = sorted_indexes(keys.len(), &mut |left, right| keys[left].cmp(&keys[right]));
        permute(sources, &mut |left, right| self.swap(left, right));
    }
}

/// Builds B-trees without a sort.
pub trait CollectOrdered: Iterator + Sized {
    /// Like [`Iterator::collect`] into a `BTreeMap` or a `BTreeSet`, but inserts the items one by one.
    fn collect_ordered<C: Default + Extend<Self::Item> + IntoIterator<Item = Self::Item>>(self) -> C {
        let mut collection = C::default();
        collection.extend(self);
        collection
    }
}

impl<I: Iterator> CollectOrdered for I {}

/// Returns, for each position, the index of the item that belongs there. It is empty if no item has to move.
fn sorted_indexes(len: usize, compare: &mut dyn FnMut(usize, usize) -> Ordering) -> Vec<usize> {
    if (1..len).all(|index| compare(index - 1, index).is_le()) {
        return Vec::new();
    }

    let mut indexes: Vec<usize> = (0..len).collect();
    indexes.sort_by(|left, right| compare(*left, *right));
    indexes
}

/// Moves the item at `sources[position]` to each position, one cycle of the permutation at a time.
fn permute(mut sources: Vec<usize>, swap: &mut dyn FnMut(usize, usize)) {
    for start in 0..sources.len() {
        let mut position = start;
        loop {
            // A position that names itself is done.
            let source = std::mem::replace(&mut sources[position], position);
            if source == start {
                break;
            }
            swap(position, source);
            position = source;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use super::*;

    /// Every sequence of up to five keys, repeated ones too, each key with its position.
    fn sequences() -> impl Iterator<Item = Vec<(u32, u32)>> {
        let digits = |len, number: u32| (0..len).map(|at| (number / 5u32.pow(at) % 5, at)).collect();
        (0..=5).flat_map(move |len| (0..5u32.pow(len)).map(move |number| digits(len, number)))
    }

    #[test]
    fn sorts_are_stable_and_agree_with_the_standard_library() {
        let sorts: [fn(&mut [(u32, u32)]); 3] = [
            |items| items.order(),
            |items| items.order_by_key(|item| item.0),
            |items| items.order_by_cached_key(|item| item.0),
        ];
        for items in sequences() {
            let mut expected = items.clone();
            expected.sort_by_key(|item| item.0);

            for sort in sorts {
                let mut sorted = items.clone();
                sort(&mut sorted);
                assert_eq!(sorted, expected);
            }
        }
    }

    #[test]
    fn the_last_value_of_a_key_wins_as_in_collect() {
        for items in sequences() {
            let map: BTreeMap<_, _> = items.iter().copied().collect_ordered();
            assert_eq!(map, items.into_iter().collect());
        }
    }
}
