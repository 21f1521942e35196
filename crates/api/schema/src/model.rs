//! The type model shared by decoding, patching, server-side apply, defaulting and OpenAPI rendering.

use coracle_api_meta::{Gvk, Value};
use foldhash::HashMap;

/// Kinds that exist in every group and version (`metav1.AddToGroupVersion`). They are stored only under `v1`.
const COMMON_KINDS: [&str; 8] = [
    "CreateOptions",
    "DeleteOptions",
    "GetOptions",
    "ListOptions",
    "PatchOptions",
    "UpdateOptions",
    "ApplyOptions",
    "WatchEvent",
];

/// Index of a type in its [`Schemas`].
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq, Hash, PartialOrd, Ord)]
pub struct TypeId(pub u32);

/// An arena of types that refer to each other. Built-in kinds share one; each CRD version has its own.
#[derive(Debug, Clone, Default)]
pub struct Schemas {
    /// Indexed by [`TypeId`].
    pub types: Vec<Type>,
    /// By OpenAPI name, such as `io.k8s.api.core.v1.Container`.
    pub by_name: HashMap<String, TypeId>,
    /// The types of top-level kinds.
    pub by_gvk: HashMap<Gvk, TypeId>,
    /// Types with a custom JSON or protobuf encoding.
    pub special: HashMap<TypeId, Special>,
}

/// A custom encoding. All except [`Special::Wrapped`] are [`Type::Any`] in the model.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Special {
    /// `runtime.RawExtension`: an embedded object of any kind.
    RawExtension,
    /// `metav1.FieldsV1`: the field set of a `managedFields` entry.
    FieldsV1,
    /// `apiextensions.JSON`: any value, such as a default in a CRD.
    Json,
    /// `JSONSchemaPropsOrArray`: a schema or a list of schemas, as in `items`.
    SchemaOrArray,
    /// `JSONSchemaPropsOrBool`: a schema or a boolean, as in `additionalProperties`.
    SchemaOrBool,
    /// `JSONSchemaPropsOrStringArray`: a schema or a list of names, as in `dependencies`.
    SchemaOrStringArray,
    /// A list encoded as a protobuf message with its items in field 1 (`ExtraValue`, `Verbs`).
    Wrapped,
}

/// The shape of a value.
#[derive(Debug, Clone)]
pub enum Type {
    /// An object with declared fields.
    Struct(StructType),
    /// An array.
    List(ListType),
    /// An object with arbitrary keys and values of one type.
    Map(MapType),
    /// A string, number or boolean.
    Scalar(ScalarKind),
    /// Any value: `RawExtension`, `JSON`, `x-kubernetes-preserve-unknown-fields`. Atomic for server-side apply.
    Any,
}

/// An object with named fields.
#[derive(Debug, Clone, Default)]
pub struct StructType {
    /// `io.k8s.api.core.v1.Container`; empty for anonymous types of custom resources.
    pub name: String,
    /// The declared fields.
    pub fields: Vec<Field>,
    /// Applied and merged as one value (`x-kubernetes-map-type: atomic`).
    pub atomic: bool,
    /// Unknown fields are preserved (`x-kubernetes-preserve-unknown-fields`).
    pub preserve_unknown: bool,
    /// An embedded resource with `apiVersion`, `kind` and `metadata` (`x-kubernetes-embedded-resource`).
    pub embedded_resource: bool,
}

/// A field of a [`StructType`].
#[derive(Debug, Clone, Default)]
pub struct Field {
    /// The name in JSON.
    pub name: String,
    /// The type of the value.
    pub ty: TypeId,
    /// Listed under `required` in OpenAPI.
    pub required: bool,
    /// The OpenAPI default. Defaults that depend on other fields are applied by the kind's defaulting code.
    pub default: Option<Value>,
    /// How strategic merge patch treats the field (`patchStrategy`, `patchMergeKey`).
    pub patch: PatchStrategy,
    /// The protobuf field number, or 0 if there is none.
    pub protobuf: u32,
    /// Field numbers of the protobuf messages that enclose a field that is inline in JSON, outermost first; 0 means
    /// none.
    pub inlined: [u16; 2],
    /// `null` is a value of its own (`nullable` in a CRD).
    pub nullable: bool,
    /// Go's `omitempty`: the field is omitted when empty.
    pub omit_empty: bool,
    /// Go's `omitzero`: the field is omitted when zero, even if it is a struct.
    pub omit_zero: bool,
    /// The Go field is a pointer, so unset differs from zero.
    pub pointer: bool,
    /// The allowed values (`enum`), of the items for a list or map. Empty if unrestricted.
    pub values: Box<[String]>,
}

/// Source: `x-kubernetes-patch-strategy` and `x-kubernetes-patch-merge-key`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct PatchStrategy {
    /// Lists merge instead of being replaced.
    pub merge: bool,
    /// Only the keys listed in the patch's `$retainKeys` are kept.
    pub retain_keys: bool,
    /// Maps are replaced instead of merged.
    pub replace: bool,
    /// The key for merging lists of objects; empty for lists of scalars.
    pub merge_key: String,
}

/// An array, and how server-side apply merges it.
#[derive(Debug, Clone)]
pub struct ListType {
    /// The type of the items.
    pub item: TypeId,
    /// How items are identified.
    pub kind: ListKind,
}

/// Source: `x-kubernetes-list-type` and `x-kubernetes-list-map-keys`.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum ListKind {
    /// Owned and replaced as one value.
    #[default]
    Atomic,
    /// The items are unique values, each owned separately.
    Set,
    /// The items are objects, each owned and merged separately.
    Map {
        /// The fields that together identify an item.
        keys: Vec<String>,
    },
}

/// An object with arbitrary keys, and how server-side apply merges it.
#[derive(Debug, Clone)]
pub struct MapType {
    /// The type of the values.
    pub value: TypeId,
    /// Whether keys have owners of their own.
    pub kind: MapKind,
}

/// Source: `x-kubernetes-map-type`.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum MapKind {
    /// Each key is owned separately.
    #[default]
    Granular,
    /// Owned and replaced as one value.
    Atomic,
}

/// A type without parts. Several are strings in JSON, and differ in parsing and in protobuf.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ScalarKind {
    /// Any text.
    String,
    /// `true` or `false`.
    Boolean,
    /// An integer that must fit 32 bits.
    Int32,
    /// An integer that must fit 64 bits.
    Int64,
    /// An integer without a format.
    Integer,
    /// Any number.
    Double,
    /// Base64 text.
    Bytes,
    /// A resource quantity such as `100m`, as a string or a number.
    Quantity,
    /// An integer or a string, such as a port's number or name.
    IntOrString,
    /// RFC 3339, seconds.
    Time,
    /// RFC 3339, microseconds.
    MicroTime,
    /// Go's notation, such as `1m30s`.
    Duration,
}

impl Schemas {
    /// Returns the type with the given ID.
    ///
    /// # Panics
    /// If the ID belongs to another arena.
    #[must_use]
    pub fn get(&self, id: TypeId) -> &Type {
        &self.types[id.0 as usize]
    }

    /// Returns the type of a kind. Kinds that all groups share, such as `DeleteOptions`, are found in any group.
    #[must_use]
    pub fn kind(&self, gvk: &Gvk) -> Option<TypeId> {
        let common = || {
            let is_common = COMMON_KINDS.contains(&gvk.kind.as_str());
            is_common.then(|| self.by_gvk.get(&Gvk::new("", "v1", gvk.kind.clone()))).flatten()
        };
        self.by_gvk.get(gvk).or_else(common).copied()
    }

    /// Looks up a type by its OpenAPI name.
    #[must_use]
    pub fn named(&self, name: &str) -> Option<TypeId> {
        self.by_name.get(name).copied()
    }

    /// Returns the type if it is a struct.
    #[must_use]
    pub fn as_struct(&self, id: TypeId) -> Option<&StructType> {
        match self.get(id) {
            Type::Struct(ty) => Some(ty),
            _ => None,
        }
    }

    /// Returns the type of a struct's field `key`, or the value type of a map.
    #[must_use]
    pub fn child(&self, id: TypeId, key: &str) -> Option<TypeId> {
        match self.get(id) {
            Type::Struct(ty) => ty.field(key).map(|field| field.ty),
            Type::Map(map) => Some(map.value),
            _ => None,
        }
    }

    /// Appends a type and returns its ID. It gets no name or kind.
    pub fn add(&mut self, ty: Type) -> TypeId {
        let id = TypeId(u32::try_from(self.types.len()).expect("fewer types than 2^32"));
        self.types.push(ty);
        id
    }
}

impl StructType {
    /// Looks up a declared field by its JSON name, which is case-sensitive.
    #[must_use]
    pub fn field(&self, name: &str) -> Option<&Field> {
        self.fields.iter().find(|field| field.name == name)
    }
}
