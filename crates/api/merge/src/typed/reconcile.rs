//! Updates field sets written under an older schema, in which a list, map or struct was granular but is now atomic.

use super::shape::{Atom, Shape, Types};
use crate::fields::{FieldSet, PathElement};

/// Returns the set under the current schema, or `None` if it is unchanged.
pub(crate) fn reconcile(types: Types<'_>, shape: Shape, set: &FieldSet) -> Option<FieldSet> {
    let atom = types.atom(shape, None);
    let changes: Vec<Change> =
        set.children().iter().map(|(element, below)| change(types, &atom, element, below)).collect();
    if changes.iter().all(|change| matches!(change, Change::None)) {
        return None;
    }
    let mut out = FieldSet::new();
    for ((element, below), change) in set.children().iter().zip(changes) {
        match change {
            Change::None => out.attach(element.clone(), below.clone()),
            Change::Atomic => out.insert_member(element.clone()),
            Change::Below(reconciled) => out.attach(element.clone(), reconciled),
        }
    }
    for member in set.members() {
        out.insert_member(member.clone());
    }
    Some(out)
}

enum Change {
    None,
    /// The descendants collapse into the element itself.
    Atomic,
    Below(FieldSet),
}

fn change(types: Types<'_>, atom: &Atom<'_>, element: &PathElement, below: &FieldSet) -> Change {
    let child = match (atom, element) {
        (Atom::Map(map), PathElement::Field(name)) => map.child(name).1,
        (Atom::Map(map), _) => map.rest,
        (Atom::List(list), _) => Some(list.item),
        (Atom::Scalar(_), _) => None,
    };
    let Some(child) = child else { return Change::None };
    let is_atomic = match types.atom(child, None) {
        Atom::Map(map) => map.atomic,
        Atom::List(list) => list.is_atomic(),
        Atom::Scalar(_) => false,
    };
    if is_atomic && !below.is_empty() {
        return Change::Atomic;
    }
    reconcile(types, child, below).map_or(Change::None, Change::Below)
}
