//! For pruning, owning a field implies owning the struct fields that lead to it.

use super::shape::{Atom, Shape, Types};
use crate::fields::{FieldSet, PathElement};

/// Adds every struct field that leads to a member of the set. For `a.b.c`, it adds `a` if that is a struct field, but
/// not `a.b` if `b` is a map key.
pub(crate) fn with_named_fields(types: Types<'_>, shape: Option<Shape>, set: &FieldSet) -> FieldSet {
    let atom = shape.map(|shape| types.atom(shape, None));
    let mut out = FieldSet::new();
    for member in set.members() {
        out.insert_member(member.clone());
    }
    for (element, below) in set.children() {
        let child = match (&atom, element) {
            (Some(Atom::Map(map)), PathElement::Field(name)) => {
                let (field, shape) = map.child(name);
                if field.is_some() {
                    out.insert_member(element.clone());
                }
                shape
            }
            (Some(Atom::List(list)), PathElement::Key(_)) => Some(list.item),
            _ => None,
        };
        out.attach(element.clone(), with_named_fields(types, child, below));
    }
    out
}
