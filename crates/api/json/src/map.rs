//! A JSON object that preserves insertion order.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use indexmap::IndexMap;
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::Value;
use crate::lazy::LazyObject;

/// Maps up to this size use linear search; larger ones use a hash table.
const SMALL_MAX: usize = 24;

/// Above this size, removal does not preserve order: shifting would make removing many fields quadratic.
const SHIFT_MAX: usize = 1000;

/// The fields of a JSON object. Keys are unique.
#[derive(Clone)]
pub struct Map<K = String, V = Value>(Repr<K, V>);

#[derive(Clone)]
enum Repr<K, V> {
    Parsed(Fields<K, V>),
    LazyObject(Arc<LazyObject>),
}

#[derive(Clone)]
pub(crate) enum Fields<K, V> {
    Small(Vec<(K, V)>),
    Large(Box<IndexMap<K, V>>),
}

impl Map<String, Value> {
    /// Creates an empty map, without allocating.
    #[must_use]
    pub const fn new() -> Self {
        Self(Repr::Parsed(Fields::Small(Vec::new())))
    }

    /// Creates an empty map with room for `capacity` fields.
    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self(Repr::Parsed(if capacity <= SMALL_MAX {
            Fields::Small(Vec::with_capacity(capacity))
        } else {
            Fields::Large(Box::new(IndexMap::with_capacity(capacity)))
        }))
    }

    pub(crate) fn lazy(lazy: LazyObject) -> Self {
        Self(Repr::LazyObject(Arc::new(lazy)))
    }

    /// Returns the fields, parsing a lazy object first.
    pub(crate) fn parsed(&self) -> &Fields<String, Value> {
        match &self.0 {
            Repr::Parsed(fields) => fields,
            Repr::LazyObject(lazy) => lazy.fields().parsed(),
        }
    }

    pub(crate) fn parsed_mut(&mut self) -> &mut Fields<String, Value> {
        if matches!(self.0, Repr::LazyObject(_)) {
            *self = Self(Repr::Parsed(std::mem::take(self).into_parsed()));
        }
        match &mut self.0 {
            Repr::Parsed(fields) => fields,
            Repr::LazyObject(_) => unreachable!("parsed above"),
        }
    }

    pub(crate) fn into_parsed(self) -> Fields<String, Value> {
        match self.0 {
            Repr::Parsed(fields) => fields,
            Repr::LazyObject(lazy) => LazyObject::into_fields(lazy).into_parsed(),
        }
    }

    /// Returns the source text if this is a lazy object that has not been modified.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        if let Repr::LazyObject(lazy) = &self.0 { Some(lazy.text()) } else { None }
    }

    /// See [`Value::is_within_depth`].
    pub(crate) fn fits(&self, levels: usize) -> bool {
        // The number of opening brackets bounds the depth.
        if self.text().is_some_and(|text| count_open_brackets(text) <= levels) {
            return true;
        }
        let Some(levels) = levels.checked_sub(1) else { return false };
        match self.parsed() {
            Fields::Small(fields) => fields.iter().all(|(_, value)| value.is_within_depth(levels)),
            Fields::Large(fields) => fields.values().all(|value| value.is_within_depth(levels)),
        }
    }

    /// Returns whether both are unmodified lazy objects with identical text. Maps may be equal even if this is false.
    #[must_use]
    pub fn is_same_text(&self, other: &Self) -> bool {
        matches!((&self.0, &other.0), (Repr::LazyObject(left), Repr::LazyObject(other)) if left.is_same(other))
    }

    /// Returns the number of fields. This parses a lazy map.
    #[must_use]
    pub fn len(&self) -> usize {
        match self.parsed() {
            Fields::Small(fields) => fields.len(),
            Fields::Large(fields) => fields.len(),
        }
    }

    /// Returns whether there are no fields. This parses a lazy map.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    /// Removes all fields and frees their memory.
    pub fn clear(&mut self) {
        *self = Self::new();
    }

    fn position(&self, name: &str) -> Option<usize> {
        match self.parsed() {
            Fields::Small(fields) => fields.iter().position(|(key, _)| keys_equal(key, name)),
            Fields::Large(fields) => fields.get_index_of(name),
        }
    }

    /// Returns the value of a field, or `None` if it is missing.
    #[must_use]
    pub fn get<Q: AsRef<str> + ?Sized>(&self, name: &Q) -> Option<&Value> {
        self.find(name.as_ref())
    }

    /// Like [`Self::get`], for modification.
    pub fn get_mut<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<&mut Value> {
        self.find_mut(name.as_ref())
    }

    /// Not generic, so that one copy serves the hundreds of lookups in a request and stays in the instruction cache.
    fn find(&self, name: &str) -> Option<&Value> {
        match self.parsed() {
            Fields::Small(fields) => fields.iter().find(|(key, _)| keys_equal(key, name)).map(|(_, value)| value),
            Fields::Large(fields) => fields.get(name),
        }
    }

    fn find_mut(&mut self, name: &str) -> Option<&mut Value> {
        match self.parsed_mut() {
            Fields::Small(fields) => fields.iter_mut().find(|(key, _)| keys_equal(key, name)).map(|(_, value)| value),
            Fields::Large(fields) => fields.get_mut(name),
        }
    }

    /// Returns whether the field exists, even if it is `null`.
    #[must_use]
    pub fn contains_key<Q: AsRef<str> + ?Sized>(&self, name: &Q) -> bool {
        self.get(name).is_some()
    }

    /// Appends a field, or replaces an existing one in place and returns its previous value.
    pub fn insert(&mut self, name: String, value: Value) -> Option<Value> {
        match self.parsed_mut() {
            Fields::Small(fields) => {
                if let Some((_, old)) = fields.iter_mut().find(|(key, _)| keys_equal(key, &name)) {
                    return Some(std::mem::replace(old, value));
                }
                if fields.len() < SMALL_MAX {
                    fields.push((name, value));
                    return None;
                }
                let mut large = IndexMap::with_capacity(2 * SMALL_MAX);
                large.extend(fields.drain(..));
                large.insert(name, value);
                *self = Self(Repr::Parsed(Fields::Large(Box::new(large))));
                None
            }
            Fields::Large(fields) => fields.insert(name, value),
        }
    }

    /// Returns the entry for `name`, for inserting a value if it is missing.
    pub fn entry(&mut self, name: impl Into<String>) -> Entry<'_> {
        Entry { map: self, name: name.into() }
    }

    /// Same as [`Map::swap_remove`].
    pub fn remove<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<Value> {
        self.swap_remove(name)
    }

    /// Removes a field and moves the last field into its position.
    pub fn swap_remove<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<Value> {
        let index = self.position(name.as_ref())?;
        match self.parsed_mut() {
            Fields::Small(fields) => Some(fields.swap_remove(index).1),
            Fields::Large(fields) => fields.swap_remove_index(index).map(|(_, value)| value),
        }
    }

    /// Removes a field, preserving the order of the rest unless the map has more than 1000 fields.
    pub fn shift_remove<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<Value> {
        let index = self.position(name.as_ref())?;
        match self.parsed_mut() {
            Fields::Small(fields) => Some(fields.remove(index).1),
            Fields::Large(fields) if fields.len() > SHIFT_MAX => {
                fields.swap_remove_index(index).map(|(_, value)| value)
            }
            Fields::Large(fields) => fields.shift_remove_index(index).map(|(_, value)| value),
        }
    }

    /// Keeps only the fields for which `keep` returns true.
    pub fn retain(&mut self, mut keep: impl FnMut(&String, &mut Value) -> bool) {
        match self.parsed_mut() {
            Fields::Small(fields) => fields.retain_mut(|(name, value)| keep(name, value)),
            Fields::Large(fields) => fields.retain(keep),
        }
    }
}

/// Like `==`, but avoids a `memcmp` call for keys of up to 16 bytes, which nearly all are.
fn keys_equal(left: &str, other: &str) -> bool {
    fn ends<const N: usize>(text: &str) -> (Option<&[u8; N]>, Option<&[u8; N]>) {
        (text.as_bytes().first_chunk(), text.as_bytes().last_chunk())
    }
    left.len() == other.len()
        && match left.len() {
            4..8 => ends::<4>(left) == ends::<4>(other),
            8..=16 => ends::<8>(left) == ends::<8>(other),
            _ => left == other,
        }
}

/// Counts `{` and `[`. Sums in `u8` so that the loop vectorizes.
fn count_open_brackets(text: &str) -> usize {
    let count = |part: &[u8]| part.iter().fold(0, |count: u8, byte| count + u8::from(matches!(byte, b'{' | b'[')));
    text.as_bytes().chunks(128).map(|part| usize::from(count(part))).sum()
}

/// A field of a [`Map`] that may or may not exist.
pub struct Entry<'a> {
    map: &'a mut Map,
    name: String,
}

impl<'a> Entry<'a> {
    /// Returns the field's value, after appending the field with `value` if it is missing.
    pub fn or_insert(self, value: Value) -> &'a mut Value {
        self.or_insert_with(|| value)
    }

    /// Like [`Self::or_insert`], but calls `make` only if the field is missing.
    pub fn or_insert_with(self, make: impl FnOnce() -> Value) -> &'a mut Value {
        let index = self.map.position(&self.name).unwrap_or_else(|| {
            self.map.insert(self.name, make());
            self.map.len() - 1
        });
        match self.map.parsed_mut() {
            Fields::Small(fields) => &mut fields[index].1,
            Fields::Large(fields) => &mut fields[index],
        }
    }
}

impl Default for Map<String, Value> {
    fn default() -> Self {
        Self::new()
    }
}

/// Ignores field order.
impl PartialEq for Map<String, Value> {
    fn eq(&self, other: &Self) -> bool {
        let same = |((name, value), (other_name, other_value)): ((&String, &Value), (&String, &Value))| {
            if name == other_name { value == other_value } else { other.get(name) == Some(value) }
        };
        self.is_same_text(other) || self.len() == other.len() && self.iter().zip(other).all(same)
    }
}

impl Eq for Map<String, Value> {}

impl Hash for Map<String, Value> {
    fn hash<H: Hasher>(&self, state: &mut H) {
        let mut fields: Vec<(&String, &Value)> = self.iter().collect();
        fields.sort_unstable_by_key(|(name, _)| *name);
        fields.hash(state);
    }
}

impl fmt::Debug for Map<String, Value> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self).finish()
    }
}

impl Serialize for Map<String, Value> {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        let mut out = serializer.serialize_map(Some(self.len()))?;
        for (name, value) in self {
            out.serialize_entry(name, value)?;
        }
        out.end()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn key_comparison_checks_every_byte() {
        for len in 0..40 {
            let name = "a".repeat(len);
            assert!(keys_equal(&name, &name.clone()) && !keys_equal(&name, &format!("{name}a")));
            for index in 0..len {
                assert!(
                    !keys_equal(&name, &format!("{}b{}", &name[..index], &name[index + 1..])),
                    "byte {index} of {len}"
                );
            }
        }
    }

    #[test]
    fn bracket_count_does_not_overflow() {
        assert_eq!(count_open_brackets(&format!("{}x]}}{}", "{".repeat(700), "[".repeat(300))), 1000);
    }
}
