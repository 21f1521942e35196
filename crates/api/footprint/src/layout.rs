//! The size of the Rust type for each type of the built-in schemas.

use std::sync::LazyLock;

use coracle_api_schema::{ScalarKind, Type, TypeId, builtin};

/// A `String` or a `Vec`, without its content.
pub(crate) const STRING_BYTES: usize = 24;
/// A `serde_json::Value`, which a field of any type is.
const VALUE_BYTES: usize = 72;
const MAP_BYTES: usize = 32;
const WORD_BYTES: usize = 8;

/// Returns the room that a value takes in its parent. An absent field takes as much as a present one.
pub(crate) fn inline_bytes(ty: Option<TypeId>) -> usize {
    static SIZES: LazyLock<Vec<usize>> = LazyLock::new(|| {
        let mut sizes = vec![0; builtin().types.len()];
        for id in (0..).take(sizes.len()) {
            measure(TypeId(id), &mut sizes);
        }
        sizes
    });
    ty.map_or(VALUE_BYTES, |ty| SIZES[ty.0 as usize])
}

fn measure(ty: TypeId, sizes: &mut [usize]) -> usize {
    let index = ty.0 as usize;
    if sizes[index] > 0 {
        return sizes[index];
    }

    // A type that contains itself does so through a pointer.
    sizes[index] = WORD_BYTES;
    sizes[index] = match builtin().get(ty) {
        Type::Struct(ty) => {
            let fields: usize = ty.fields.iter().map(|field| measure(field.ty, sizes)).sum();
            (fields + 1).next_multiple_of(WORD_BYTES)
        }
        Type::Scalar(ScalarKind::Boolean) => 1,
        Type::Scalar(ScalarKind::Int32) => WORD_BYTES,
        Type::Scalar(ScalarKind::Int64 | ScalarKind::Integer | ScalarKind::Double) => 2 * WORD_BYTES,
        Type::Scalar(_) | Type::List(_) => STRING_BYTES,
        Type::Map(_) => MAP_BYTES,
        Type::Any => VALUE_BYTES,
    };
    sizes[index]
}
