//! Lazy objects, which stay text until they are accessed.
//!
//! Most writes touch few parts of an object. The other parts are never parsed: they are cloned by reference count,
//! compared by their text and serialized verbatim.

use std::sync::{Arc, OnceLock};

use crate::text::Parser;
use crate::{Map, Result, Value};

/// Shorter objects are parsed eagerly, which is cheaper than tracking their position.
const LAZY_BYTES_MIN: usize = 32;

pub(crate) struct LazyObject {
    source: Arc<str>,
    start: usize,
    end: usize,
    fields: OnceLock<Map>,
}

impl LazyObject {
    /// Locates the object that starts at `start`. Returns `None` if it is too short to be worth deferring.
    pub(crate) fn find(source: &Arc<str>, start: usize) -> Option<Self> {
        let end = start + crate::text::object_len(source.as_bytes().get(start..)?)?;
        (end - start >= LAZY_BYTES_MIN).then(|| Self {
            source: Arc::clone(source),
            start,
            end,
            fields: OnceLock::new(),
        })
    }

    pub(crate) fn end(&self) -> usize {
        self.end
    }

    pub(crate) fn text(&self) -> &str {
        &self.source[self.start..self.end]
    }

    /// # Panics
    /// If the text is not valid JSON, which the creator of the lazy object must guarantee.
    pub(crate) fn fields(&self) -> &Map {
        self.fields
            .get_or_init(|| Parser::lazy_at(&self.source, self.start).object().expect("lazy object is valid JSON"))
    }

    pub(crate) fn into_fields(this: Arc<Self>) -> Map {
        this.fields();
        match Arc::try_unwrap(this) {
            Ok(owned) => owned.fields.into_inner().unwrap_or_default(),
            Err(shared) => shared.fields().clone(),
        }
    }

    /// Returns whether both have identical text. Objects may be equal even if this is false.
    pub(crate) fn is_same(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.source, &other.source) && self.start == other.start || self.text() == other.text()
    }
}

impl Value {
    /// Wraps the compact JSON text of an object, which is parsed on first access.
    ///
    /// # Panics
    /// On first access, if `text` is not a JSON object.
    #[must_use]
    pub fn lazy_object(text: &str) -> Self {
        let source: Arc<str> = text.into();
        let end = text.len();
        Self::Object(Map::lazy(LazyObject { source, start: 0, end, fields: OnceLock::new() }))
    }

    /// Like [`Value::read`], for text produced by [`Value::write`]. Nested objects are parsed on first access, except
    /// the one in the field `eager_field`. The entire text stays in memory as long as any lazy part of it does.
    ///
    /// # Errors
    /// If `text` is not valid JSON. Errors inside a lazy object are detected on access, and panic.
    pub fn parse_lazy(text: &[u8], eager_field: &str) -> Result<Self> {
        let Ok(source) = std::str::from_utf8(text) else { return crate::from_slice(text) };
        let source: Arc<str> = source.into();
        Parser::lazy_at(&source, 0)
            .root_object(eager_field)
            .map_or_else(|| crate::from_str(&source), |fields| Ok(Self::Object(fields)))
    }
}
