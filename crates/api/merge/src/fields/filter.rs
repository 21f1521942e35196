//! Restricts the fields that a request may own: upstream's `GetResetFields` and `GetResetFieldsFilter`.

use super::{FieldSet, PathElement};

/// Excludes the fields that a write resets from field management.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub enum FieldFilter {
    /// All fields are managed.
    #[default]
    All,
    /// Excludes these fields and their descendants, such as `status` on the main resource.
    Except(FieldSet),
    /// Includes only matching fields and their descendants, such as container resources for a pod's `resize`.
    Only(Vec<PathPattern>),
}

/// A path in which `None` matches any element.
pub type PathPattern = Vec<Option<PathElement>>;

impl FieldFilter {
    /// Returns the excluded top-level fields, which need not be compared.
    pub(crate) fn ignored(&self) -> &[PathElement] {
        match self {
            Self::Except(except) => except.members(),
            _ => &[],
        }
    }

    pub(crate) fn apply(&self, mut set: FieldSet) -> FieldSet {
        match self {
            Self::All => set,
            Self::Except(except) => {
                set.subtract_recursive(except);
                set
            }
            Self::Only(patterns) => {
                let patterns: Vec<&[Option<PathElement>]> = patterns.iter().map(Vec::as_slice).collect();
                matching(&set, &patterns)
            }
        }
    }
}

fn matching(set: &FieldSet, patterns: &[&[Option<PathElement>]]) -> FieldSet {
    if patterns.iter().any(|pattern| pattern.is_empty()) {
        return set.clone();
    }
    let tails = |element: &PathElement| -> Vec<&[Option<PathElement>]> {
        let split = patterns.iter().filter_map(|pattern| pattern.split_first());
        let matches = split.filter(|(first, _)| first.as_ref().is_none_or(|first| first == element));
        matches.map(|(_, rest)| rest).collect()
    };
    let mut out = FieldSet::new();
    for member in set.members() {
        if !tails(member).is_empty() {
            out.insert_member(member.clone());
        }
    }
    for (element, below) in set.children() {
        let tails = tails(element);
        if !tails.is_empty() {
            out.attach(element.clone(), matching(below, &tails));
        }
    }
    out
}
