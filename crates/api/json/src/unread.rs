//! Objects that stay text until somebody looks into them.
//!
//! Most writes concern few parts of an object. The others are never made into trees, are copied by counting, are known to
//! be the same without a look, and are written as they came.

use std::sync::{Arc, OnceLock};

use crate::text::Reader;
use crate::{Map, Result, Value};

/// Shorter objects are made at once: that costs less than to remember where they are.
const UNREAD_BYTES_MIN: usize = 32;

pub(crate) struct Unread {
    whole: Arc<str>,
    start: usize,
    end: usize,
    fields: OnceLock<Map>,
}

impl Unread {
    /// The object that starts at `start`, when it is worth it, and where it ends.
    pub(crate) fn find(whole: &Arc<str>, start: usize) -> Option<Self> {
        let end = start + crate::text::object_len(whole.as_bytes().get(start..)?)?;
        (end - start >= UNREAD_BYTES_MIN).then(|| Self {
            whole: Arc::clone(whole),
            start,
            end,
            fields: OnceLock::new(),
        })
    }

    pub(crate) fn end(&self) -> usize {
        self.end
    }

    pub(crate) fn text(&self) -> &str {
        &self.whole[self.start..self.end]
    }

    /// # Panics
    /// When the text is no JSON, against the word of who opened it.
    pub(crate) fn fields(&self) -> &Map {
        self.fields.get_or_init(|| Reader::inside(&self.whole, self.start).object().expect("an object in JSON"))
    }

    pub(crate) fn into_fields(this: Arc<Self>) -> Map {
        this.fields();
        match Arc::try_unwrap(this) {
            Ok(own) => own.fields.into_inner().unwrap_or_default(),
            Err(shared) => shared.fields().clone(),
        }
    }

    /// Whether both are the same text. Others may still be equal.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.whole, &other.whole) && self.start == other.start || self.text() == other.text()
    }
}

impl Value {
    /// An object whose text is known, compact, and not to be read before somebody looks into it.
    ///
    /// # Panics
    /// Later, when `text` is no JSON object.
    #[must_use]
    pub fn object_of_text(text: &str) -> Self {
        let (whole, end): (Arc<str>, _) = (text.into(), text.len());
        Self::Object(Map::unread(Unread { whole, start: 0, end, fields: OnceLock::new() }))
    }

    /// As [`Value::read`], for text that [`Value::write`] made: objects inside are read when they are looked at, but for the
    /// one in the field `known`. The whole text is kept as long as any part of it.
    ///
    /// # Errors
    /// When `text` is no JSON. What is wrong deep inside is found later, and panics.
    pub fn open(text: &[u8], known: &str) -> Result<Self> {
        let Ok(whole) = std::str::from_utf8(text) else { return crate::from_slice(text) };
        let whole: Arc<str> = whole.into();
        Reader::inside(&whole, 0)
            .whole_object(known)
            .map_or_else(|| crate::from_str(&whole), |fields| Ok(Self::Object(fields)))
    }
}
