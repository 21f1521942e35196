//! Looks up the types and patch strategies of fields.

use coracle_api_meta::go_quote;
use coracle_api_schema::{PatchStrategy, Schemas, Type, TypeId};

use crate::error::PatchError;

static REPLACED: PatchStrategy =
    PatchStrategy { merge: false, retain_keys: false, replace: false, merge_key: String::new() };

/// The type of an object being merged.
#[derive(Clone, Copy)]
pub(crate) struct Lookup<'s> {
    schemas: &'s Schemas,
    /// `None` for untyped values, in which maps are merged and lists are replaced.
    ty: Option<TypeId>,
}

/// A field's type (the item's type, for lists) and strategy.
pub(crate) struct FieldLookup<'s> {
    pub lookup: Lookup<'s>,
    pub strategy: &'s PatchStrategy,
}

impl<'s> Lookup<'s> {
    pub(crate) fn of(schemas: &'s Schemas, ty: TypeId) -> Self {
        Self { schemas, ty: Some(ty) }
    }

    /// Looks up a field whose value is an object.
    pub(crate) fn field(self, key: &str) -> Result<FieldLookup<'s>, PatchError> {
        let untyped = FieldLookup { lookup: Self { ty: None, ..self }, strategy: &REPLACED };
        let Some(ty) = self.ty else { return Ok(untyped) };
        match self.schemas.get(ty) {
            Type::Any => Ok(untyped),
            Type::Map(map) => Ok(FieldLookup { lookup: Self { ty: Some(map.value), ..self }, ..untyped }),
            Type::Struct(ty) => match ty.field(key) {
                Some(field) => Ok(FieldLookup { lookup: Self { ty: Some(field.ty), ..self }, strategy: &field.patch }),
                None if ty.preserve_unknown => Ok(untyped),
                None => Err(PatchError::Failed(format!(
                    "unable to find api field in struct {} for the json field {}",
                    short_name(&ty.name),
                    go_quote(key)
                ))),
            },
            other => Err(PatchError::Failed(format!(
                "merging an object in json but data type is not struct, instead is: {}",
                go_kind(other)
            ))),
        }
    }

    /// Looks up a field whose value is a list, and returns the item type.
    pub(crate) fn list(self, key: &str) -> Result<FieldLookup<'s>, PatchError> {
        let field = self.field(key)?;
        let Some(ty) = field.lookup.ty else { return Ok(field) };
        match self.schemas.get(ty) {
            Type::Any => Ok(FieldLookup { lookup: Self { ty: None, ..self }, ..field }),
            Type::List(list) => match self.schemas.get(list.item) {
                Type::List(_) => Err(PatchError::Failed("unexpected slice of slice".to_owned())),
                _ => Ok(FieldLookup { lookup: Self { ty: Some(list.item), ..self }, ..field }),
            },
            other => Err(PatchError::Failed(format!("expected slice or array type, but got: {}", go_kind(other)))),
        }
    }

    /// Returns the Go kind of the type, for upstream's error messages.
    pub(crate) fn name(self) -> &'static str {
        self.ty.map_or("struct", |ty| go_kind(self.schemas.get(ty)))
    }
}

fn short_name(name: &str) -> &str {
    name.rsplit_once('.').map_or(name, |(_, short)| short)
}

fn go_kind(ty: &Type) -> &'static str {
    match ty {
        Type::Struct(_) | Type::Any => "struct",
        Type::List(_) => "slice",
        Type::Map(_) => "map",
        Type::Scalar(_) => "string",
    }
}
