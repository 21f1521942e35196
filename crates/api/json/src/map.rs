//! The fields of an object, in the order in which they came.

use std::fmt;
use std::hash::{Hash, Hasher};
use std::sync::Arc;

use indexmap::IndexMap;
use serde::ser::{Serialize, SerializeMap, Serializer};

use crate::Value;
use crate::unread::Unread;

/// Fields that are found by looking at one after the other. More are found by their hash.
const FEW_MAX: usize = 24;

/// Of more fields, none are moved to keep the order: whoever takes many away would wait for all of them each time.
const MOVED_MAX: usize = 1000;

/// Names and values; no name is there twice.
#[derive(Clone)]
pub struct Map<K = String, V = Value>(Form<K, V>);

#[derive(Clone)]
enum Form<K, V> {
    Known(Fields<K, V>),
    Unread(Arc<Unread>),
}

#[derive(Clone)]
pub(crate) enum Fields<K, V> {
    Few(Vec<(K, V)>),
    Many(Box<IndexMap<K, V>>),
}

impl Map<String, Value> {
    #[must_use]
    pub const fn new() -> Self {
        Self(Form::Known(Fields::Few(Vec::new())))
    }

    #[must_use]
    pub fn with_capacity(capacity: usize) -> Self {
        Self(Form::Known(if capacity <= FEW_MAX {
            Fields::Few(Vec::with_capacity(capacity))
        } else {
            Fields::Many(Box::new(IndexMap::with_capacity(capacity)))
        }))
    }

    pub(crate) fn unread(unread: Unread) -> Self {
        Self(Form::Unread(Arc::new(unread)))
    }

    /// What was not read yet is read now.
    pub(crate) fn known(&self) -> &Fields<String, Value> {
        match &self.0 {
            Form::Known(fields) => fields,
            Form::Unread(unread) => unread.fields().known(),
        }
    }

    pub(crate) fn known_mut(&mut self) -> &mut Fields<String, Value> {
        if matches!(self.0, Form::Unread(_)) {
            *self = Self(Form::Known(std::mem::take(self).into_known()));
        }
        match &mut self.0 {
            Form::Known(fields) => fields,
            Form::Unread(_) => unreachable!("it was read"),
        }
    }

    pub(crate) fn into_known(self) -> Fields<String, Value> {
        match self.0 {
            Form::Known(fields) => fields,
            Form::Unread(unread) => Unread::into_fields(unread).into_known(),
        }
    }

    /// The text of an object that nobody changed since it was opened.
    #[must_use]
    pub fn text(&self) -> Option<&str> {
        if let Form::Unread(unread) = &self.0 { Some(unread.text()) } else { None }
    }

    /// As [`Value::fits`].
    pub(crate) fn fits(&self, levels: usize) -> bool {
        // There are no more levels than brackets.
        if self.text().is_some_and(|text| brackets(text) <= levels) {
            return true;
        }
        let Some(levels) = levels.checked_sub(1) else { return false };
        match self.known() {
            Fields::Few(fields) => fields.iter().all(|(_, value)| value.fits(levels)),
            Fields::Many(fields) => fields.values().all(|value| value.fits(levels)),
        }
    }

    /// Whether both are the same text that nobody changed since it was opened. Others may still be equal.
    #[must_use]
    pub fn is_same_text(&self, other: &Self) -> bool {
        matches!((&self.0, &other.0), (Form::Unread(one), Form::Unread(other)) if one.is_same(other))
    }

    #[must_use]
    pub fn len(&self) -> usize {
        match self.known() {
            Fields::Few(fields) => fields.len(),
            Fields::Many(fields) => fields.len(),
        }
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.len() == 0
    }

    pub fn clear(&mut self) {
        *self = Self::new();
    }

    fn position(&self, name: &str) -> Option<usize> {
        match self.known() {
            Fields::Few(fields) => fields.iter().position(|(own, _)| is_same(own, name)),
            Fields::Many(fields) => fields.get_index_of(name),
        }
    }

    #[must_use]
    pub fn get<Q: AsRef<str> + ?Sized>(&self, name: &Q) -> Option<&Value> {
        self.find(name.as_ref())
    }

    pub fn get_mut<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<&mut Value> {
        self.find_mut(name.as_ref())
    }

    /// Not generic: one copy serves the hundreds of look-ups of a request, and stays in the processor's caches.
    fn find(&self, name: &str) -> Option<&Value> {
        match self.known() {
            Fields::Few(fields) => fields.iter().find(|(own, _)| is_same(own, name)).map(|(_, value)| value),
            Fields::Many(fields) => fields.get(name),
        }
    }

    fn find_mut(&mut self, name: &str) -> Option<&mut Value> {
        match self.known_mut() {
            Fields::Few(fields) => fields.iter_mut().find(|(own, _)| is_same(own, name)).map(|(_, value)| value),
            Fields::Many(fields) => fields.get_mut(name),
        }
    }

    #[must_use]
    pub fn contains_key<Q: AsRef<str> + ?Sized>(&self, name: &Q) -> bool {
        self.get(name).is_some()
    }

    /// Puts a new field at the end; one that is there keeps its place. The value that was there.
    pub fn insert(&mut self, name: String, value: Value) -> Option<Value> {
        match self.known_mut() {
            Fields::Few(fields) => {
                if let Some((_, old)) = fields.iter_mut().find(|(own, _)| is_same(own, &name)) {
                    return Some(std::mem::replace(old, value));
                }
                if fields.len() < FEW_MAX {
                    fields.push((name, value));
                    return None;
                }
                let mut many = IndexMap::with_capacity(2 * FEW_MAX);
                many.extend(fields.drain(..));
                many.insert(name, value);
                *self = Self(Form::Known(Fields::Many(Box::new(many))));
                None
            }
            Fields::Many(fields) => fields.insert(name, value),
        }
    }

    /// The place of `name`, for what is to be there unless something is.
    pub fn entry(&mut self, name: impl Into<String>) -> Entry<'_> {
        Entry { map: self, name: name.into() }
    }

    /// As [`Map::swap_remove`].
    pub fn remove<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<Value> {
        self.swap_remove(name)
    }

    /// Takes a field away; the last one takes its place.
    pub fn swap_remove<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<Value> {
        let at = self.position(name.as_ref())?;
        match self.known_mut() {
            Fields::Few(fields) => Some(fields.swap_remove(at).1),
            Fields::Many(fields) => fields.swap_remove_index(at).map(|(_, value)| value),
        }
    }

    /// Takes a field away and keeps the order of the others, unless there are a thousand.
    pub fn shift_remove<Q: AsRef<str> + ?Sized>(&mut self, name: &Q) -> Option<Value> {
        let at = self.position(name.as_ref())?;
        match self.known_mut() {
            Fields::Few(fields) => Some(fields.remove(at).1),
            Fields::Many(fields) if fields.len() > MOVED_MAX => fields.swap_remove_index(at).map(|(_, value)| value),
            Fields::Many(fields) => fields.shift_remove_index(at).map(|(_, value)| value),
        }
    }

    /// Keeps the fields that `keep` wants.
    pub fn retain(&mut self, mut keep: impl FnMut(&String, &mut Value) -> bool) {
        match self.known_mut() {
            Fields::Few(fields) => fields.retain_mut(|(name, value)| keep(name, value)),
            Fields::Many(fields) => fields.retain(keep),
        }
    }
}

/// As `==`, without a call for names of up to 16 bytes, which nearly all are.
fn is_same(one: &str, other: &str) -> bool {
    fn ends<const N: usize>(text: &str) -> (Option<&[u8; N]>, Option<&[u8; N]>) {
        (text.as_bytes().first_chunk(), text.as_bytes().last_chunk())
    }
    one.len() == other.len()
        && match one.len() {
            4..8 => ends::<4>(one) == ends::<4>(other),
            8..=16 => ends::<8>(one) == ends::<8>(other),
            _ => one == other,
        }
}

/// Brackets that open. Counted in bytes, so that the compiler takes many at once.
fn brackets(text: &str) -> usize {
    let count = |part: &[u8]| part.iter().fold(0, |count: u8, byte| count + u8::from(matches!(byte, b'{' | b'[')));
    text.as_bytes().chunks(128).map(|part| usize::from(count(part))).sum()
}

/// The place of a field that may be there.
pub struct Entry<'a> {
    map: &'a mut Map,
    name: String,
}

impl<'a> Entry<'a> {
    pub fn or_insert(self, value: Value) -> &'a mut Value {
        self.or_insert_with(|| value)
    }

    pub fn or_insert_with(self, make: impl FnOnce() -> Value) -> &'a mut Value {
        let place = self.map.position(&self.name).unwrap_or_else(|| {
            self.map.insert(self.name, make());
            self.map.len() - 1
        });
        match self.map.known_mut() {
            Fields::Few(fields) => &mut fields[place].1,
            Fields::Many(fields) => &mut fields[place],
        }
    }
}

impl Default for Map<String, Value> {
    fn default() -> Self {
        Self::new()
    }
}

/// Order does not count.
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
    fn names_differ_by_any_byte() {
        for len in 0..40 {
            let name = "a".repeat(len);
            assert!(is_same(&name, &name.clone()) && !is_same(&name, &format!("{name}a")));
            for at in 0..len {
                assert!(!is_same(&name, &format!("{}b{}", &name[..at], &name[at + 1..])), "byte {at} of {len}");
            }
        }
    }

    #[test]
    fn brackets_are_counted_beyond_a_byte() {
        assert_eq!(brackets(&format!("{}x]}}{}", "{".repeat(700), "[".repeat(300))), 1000);
    }
}
