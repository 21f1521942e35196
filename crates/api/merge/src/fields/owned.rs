//! Fields of a manager that stay text until somebody asks for them: most writes touch what few managers own.

use std::cell::OnceCell;
use std::ops::{Deref, DerefMut};

use coracle_api_meta::{Map, Value};

use super::FieldSet;
use super::wire::write_element;

/// More changes than these are not looked for in a text.
const SOUGHT_MAX: usize = 16;

/// A [`FieldSet`], or the wire form that it is read from.
#[derive(Debug, Clone, Default)]
pub(crate) struct Owned {
    /// What is written, as long as nobody changes the set.
    wire: Option<Value>,
    set: OnceCell<FieldSet>,
}

impl Owned {
    /// Fields that [`FieldSet::to_value`] wrote.
    pub(crate) fn stored(wire: &Value) -> Self {
        Self { wire: Some(wire.clone()), set: OnceCell::new() }
    }

    pub(crate) fn is_read(&self) -> bool {
        self.set.get().is_some()
    }

    /// What was stored has fields.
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

    /// False when none of the fields in `changed` can be in this set, as their names are not in its text.
    pub(crate) fn may_have(&self, changed: &[&FieldSet]) -> bool {
        let text = self.wire.as_ref().and_then(Value::as_object).and_then(Map::text).filter(|_| !self.is_read());
        let Some(text) = text else { return true };
        if changed.iter().map(|set| set.len()).sum::<usize>() > SOUGHT_MAX {
            return true;
        }
        let mut is_found = false;
        for set in changed {
            set.each_path(&mut |path| {
                let mut name = Vec::new();
                path.last().into_iter().for_each(|element| write_element(element, &mut name));
                is_found |= std::str::from_utf8(&name).is_ok_and(|name| text.contains(name));
            });
        }
        is_found
    }
}

impl From<FieldSet> for Owned {
    fn from(set: FieldSet) -> Self {
        Self { wire: None, set: set.into() }
    }
}

impl Deref for Owned {
    type Target = FieldSet;

    fn deref(&self) -> &FieldSet {
        self.set.get_or_init(|| self.wire.as_ref().and_then(|wire| FieldSet::from_value(wire).ok()).unwrap_or_default())
    }
}

impl DerefMut for Owned {
    fn deref_mut(&mut self) -> &mut FieldSet {
        let set = std::mem::take(self).into_set();
        *self = set.into();
        self.set.get_mut().expect("it was just set")
    }
}
