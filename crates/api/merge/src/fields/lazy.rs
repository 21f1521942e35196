//! A manager's field set, parsed on first use: most writes touch the fields of few managers.

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};

use coracle_api_meta::{Map, Value};

use super::FieldSet;
use super::wire::write_element;

/// With more changed fields than this, the set is parsed instead of searched as text.
const TEXT_SEARCH_MAX: usize = 16;

/// A [`FieldSet`] that is parsed lazily from its wire form.
#[derive(Debug, Clone, Default)]
pub(crate) struct LazyFieldSet {
    /// The original wire form, reused until the set is modified.
    wire: Option<Value>,
    set: OnceCell<FieldSet>,
}

impl LazyFieldSet {
    /// Wraps the output of [`FieldSet::to_value`].
    pub(crate) fn stored(wire: &Value) -> Self {
        Self { wire: Some(wire.clone()), set: OnceCell::new() }
    }

    pub(crate) fn is_parsed(&self) -> bool {
        self.set.get().is_some()
    }

    /// A stored set is never empty, so this does not parse it.
    pub(crate) fn is_empty(&self) -> bool {
        self.set.get().is_some_and(FieldSet::is_empty)
    }

    pub(crate) fn into_set(self) -> FieldSet {
        let _: &FieldSet = &self;
        self.set.into_inner().unwrap_or_default()
    }

    pub(crate) fn to_value(&self) -> Value {
        self.wire.clone().unwrap_or_else(|| FieldSet::to_value(self))
    }

    /// Returns false if the set cannot contain any field in `changed`, because none of their names occur in its text.
    pub(crate) fn may_contain_any(&self, changed: &[&FieldSet]) -> bool {
        let text = self.wire.as_ref().and_then(Value::as_object).and_then(Map::text).filter(|_| !self.is_parsed());
        let Some(text) = text else { return true };
        if changed.iter().map(|set| set.len()).sum::<usize>() > TEXT_SEARCH_MAX {
            return true;
        }
        let mut is_found = false;
        for set in changed {
            set.for_each_path(&mut |path| {
                let mut name = Vec::new();
                path.last().into_iter().for_each(|element| write_element(element, &mut name));
                coracle_budget::spend(name.len());
                is_found |= std::str::from_utf8(&name).is_ok_and(|name| text.contains(name));
            });
        }
        is_found
    }
}

impl From<FieldSet> for LazyFieldSet {
    fn from(set: FieldSet) -> Self {
        Self { wire: None, set: set.into() }
    }
}

impl Deref for LazyFieldSet {
    type Target = FieldSet;

    fn deref(&self) -> &FieldSet {
        self.set.get_or_init(|| self.wire.as_ref().and_then(|wire| FieldSet::from_value(wire).ok()).unwrap_or_default())
    }
}

impl DerefMut for LazyFieldSet {
    fn deref_mut(&mut self) -> &mut FieldSet {
        let set = std::mem::take(self).into_set();
        *self = set.into();
        self.set.get_mut().expect("initialized above")
    }
}
