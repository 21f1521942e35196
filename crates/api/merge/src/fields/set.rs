//! A set of fields, stored as a tree. A field's membership is independent of its children's.

use std::cmp::Ordering;

use coracle_api_meta::FieldPath;

use super::PathElement;

/// Up to this many fields are inserted without sorting them first.
const UNSORTED_MAX: usize = 64;

/// A set of field paths. Both lists are sorted and have no duplicates.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct FieldSet {
    pub(super) members: Vec<PathElement>,
    pub(super) children: Vec<(PathElement, FieldSet)>,
}

impl FieldSet {
    /// Creates a set without members.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Builds a set from paths of field names: `&[&["status"], &["metadata", "generation"]]`.
    #[must_use]
    pub fn from_field_paths(paths: &[&[&str]]) -> Self {
        let mut set = Self::new();
        for path in paths {
            let path: Vec<PathElement> = path.iter().map(|name| PathElement::field(name)).collect();
            set.insert(&path);
        }
        set
    }

    /// Returns whether there is no member at any depth.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.members.is_empty() && self.children.iter().all(|(_, set)| set.is_empty())
    }

    /// Returns the number of members at all levels.
    #[must_use]
    pub fn len(&self) -> usize {
        coracle_budget::spend(self.children.len());
        self.members.len() + self.children.iter().map(|(_, set)| set.len()).sum::<usize>()
    }

    /// Adds a field, but not its parents. An empty path adds nothing.
    pub fn insert(&mut self, path: &[PathElement]) {
        let Some((last, parents)) = path.split_last() else { return };
        let mut set = self;
        for element in parents {
            set = set.descend(element.clone());
        }
        set.insert_member(last.clone());
    }

    /// Returns whether exactly this path is a member. Members below it do not count, and the empty path is never one.
    #[must_use]
    pub fn has(&self, path: &[PathElement]) -> bool {
        let Some((last, parents)) = path.split_last() else { return false };
        let set = parents.iter().try_fold(self, |set, element| set.child(element));
        set.is_some_and(|set| set.has_member(last))
    }

    pub(crate) fn has_member(&self, element: &PathElement) -> bool {
        self.members.binary_search(element).is_ok()
    }

    pub(crate) fn has_field(&self, name: &str) -> bool {
        self.members.binary_search_by(|member| member.cmp_field(name)).is_ok()
    }

    pub(crate) fn child(&self, element: &PathElement) -> Option<&Self> {
        let index = self.children.binary_search_by(|(child, _)| child.cmp(element)).ok()?;
        self.children.get(index).map(|(_, set)| set)
    }

    pub(crate) fn child_field(&self, name: &str) -> Option<&Self> {
        let index = self.children.binary_search_by(|(child, _)| child.cmp_field(name)).ok()?;
        self.children.get(index).map(|(_, set)| set)
    }

    pub(crate) fn members(&self) -> &[PathElement] {
        &self.members
    }

    pub(crate) fn children(&self) -> &[(PathElement, Self)] {
        &self.children
    }

    pub(crate) fn insert_member(&mut self, element: PathElement) {
        if self.members.last().is_none_or(|last| *last < element) {
            self.members.push(element);
        } else if let Err(index) = self.members.binary_search(&element) {
            self.members.insert(index, element);
        }
    }

    /// Adds a field with the descendants `below`.
    pub(crate) fn insert_with(&mut self, element: PathElement, below: Self) {
        if !(below.members.is_empty() && below.children.is_empty()) {
            self.attach(element.clone(), below);
        }
        self.insert_member(element);
    }

    /// Adds the descendants `below` under a field, and the field itself if `is_member`.
    pub(super) fn add(&mut self, element: PathElement, below: Self, is_member: bool) {
        if is_member {
            self.insert_with(element, below);
        } else {
            self.attach(element, below);
        }
    }

    /// Returns whether `element` sorts after all members and children.
    pub(super) fn ends_before(&self, element: &PathElement) -> bool {
        let member = self.members.last();
        let child = self.children.last().map(|(child, _)| child);
        [member, child].into_iter().flatten().all(|last| last < element)
    }

    /// Returns the child set for `element`, creating it if necessary.
    pub(crate) fn descend(&mut self, element: PathElement) -> &mut Self {
        let index = match self.children.binary_search_by(|(child, _)| child.cmp(&element)) {
            Ok(index) => index,
            Err(index) => {
                self.children.insert(index, (element, Self::default()));
                index
            }
        };
        &mut self.children[index].1
    }

    /// Merges `set` into the child set for `element`.
    pub(crate) fn attach(&mut self, element: PathElement, set: Self) {
        if set.members.is_empty() && set.children.is_empty() {
            return;
        }
        let child = self.descend(element);
        if child.members.is_empty() && child.children.is_empty() {
            *child = set;
        } else {
            *child = child.union(&set);
        }
    }

    /// Returns the fields that are in either set.
    #[must_use]
    pub fn union(&self, other: &Self) -> Self {
        let mut out = Self {
            members: Vec::with_capacity(self.members.len().max(other.members.len())),
            children: Vec::with_capacity(self.children.len().max(other.children.len())),
        };
        zip(&self.members, &other.members, Ord::cmp, |left, right| out.members.extend(left.or(right).cloned()));
        zip(&self.children, &other.children, by_element, |left, right| {
            out.children.push(match (left, right) {
                (Some((element, left)), Some((_, right))) => (element.clone(), left.union(right)),
                (Some(one), None) | (None, Some(one)) => one.clone(),
                (None, None) => return,
            });
        });
        out
    }

    /// In-place [`FieldSet::union`]. Free if either set is empty.
    pub(crate) fn union_with(&mut self, other: Self) {
        if self.members.is_empty() && self.children.is_empty() {
            *self = other;
        } else if !(other.members.is_empty() && other.children.is_empty()) {
            *self = self.union(&other);
        }
    }

    /// In-place [`FieldSet::difference`].
    pub(crate) fn subtract(&mut self, other: &Self) {
        if !other.members.is_empty() {
            self.members.retain(|member| !other.has_member(member));
        }
        if other.children.is_empty() {
            return;
        }
        self.children.retain_mut(|(element, set)| {
            let Some(other) = other.child(element) else { return true };
            set.subtract(other);
            !set.is_empty()
        });
    }

    /// In-place [`FieldSet::recursive_difference`].
    pub(crate) fn subtract_recursive(&mut self, other: &Self) {
        self.members.retain(|member| !other.has_member(member));
        self.children.retain_mut(|(element, set)| {
            if other.has_member(element) {
                return false;
            }
            if let Some(other) = other.child(element) {
                set.subtract_recursive(other);
            }
            !set.is_empty()
        });
    }

    /// Returns the fields that are in both sets.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Self {
        let mut out = Self::default();
        zip(&self.members, &other.members, Ord::cmp, |left, right| {
            out.members.extend(left.filter(|_| right.is_some()).cloned());
        });
        zip(&self.children, &other.children, by_element, |left, right| {
            if let (Some((element, left)), Some((_, right))) = (left, right) {
                out.children.push((element.clone(), left.intersection(right)));
            }
        });
        out.children.retain(|(_, set)| !set.is_empty());
        out
    }

    /// Returns the fields that are not in `other`.
    #[must_use]
    pub fn difference(&self, other: &Self) -> Self {
        let mut out = Self { members: without(&self.members, &other.members), children: Vec::new() };
        zip(&self.children, &other.children, by_element, |left, right| match (left, right) {
            (Some((element, left)), Some((_, right))) => {
                let rest = left.difference(right);
                if !rest.is_empty() {
                    out.children.push((element.clone(), rest));
                }
            }
            (Some(left), None) => out.children.push(left.clone()),
            _ => {}
        });
        out
    }

    /// Returns the fields that are neither in `other` nor descendants of its fields.
    #[must_use]
    pub fn recursive_difference(&self, other: &Self) -> Self {
        let mut out = Self { members: without(&self.members, &other.members), children: Vec::new() };
        zip(&self.children, &other.children, by_element, |left, right| {
            let Some((element, left)) = left.filter(|(element, _)| !other.has_member(element)) else { return };
            let rest = right.map_or_else(|| left.clone(), |(_, right)| left.recursive_difference(right));
            if !rest.is_empty() {
                out.children.push((element.clone(), rest));
            }
        });
        out
    }

    /// Calls `visit` for every path: at each level the members first, then their descendants.
    pub(crate) fn for_each_path<'s>(&'s self, visit: &mut impl FnMut(&[&'s PathElement])) {
        self.for_each_path_under(&mut Vec::new(), visit);
    }

    fn for_each_path_under<'s>(&'s self, path: &mut Vec<&'s PathElement>, visit: &mut impl FnMut(&[&'s PathElement])) {
        for member in &self.members {
            path.push(member);
            visit(path);
            path.pop();
        }
        for (element, set) in &self.children {
            path.push(element);
            set.for_each_path_under(path, visit);
            path.pop();
        }
    }

    /// Returns the paths in order, as strings such as `.spec.containers[name="a"].image`.
    #[must_use]
    pub fn paths(&self) -> Vec<String> {
        let mut paths = Vec::new();
        self.for_each_path_string(&FieldPath::default(), &mut |path| paths.push(path.as_str().to_owned()));
        paths
    }

    /// Calls `visit` with the string form of every path. Each parent is formatted once, because names can be long.
    pub(crate) fn for_each_path_string(&self, parent: &FieldPath, visit: &mut impl FnMut(&FieldPath)) {
        let below = |element: &PathElement| parent.join_segment("", &element.to_string(), "");
        for member in &self.members {
            visit(&below(member));
        }
        for (element, set) in &self.children {
            set.for_each_path_string(&below(element), visit);
        }
    }
}

/// Sorts many fields by name, so that inserting them into a set only appends. Few fields are left unsorted.
pub(crate) fn sorted_if_large<'m, T>(fields: impl Iterator<Item = (&'m String, T)>) -> Vec<(&'m String, T)> {
    let mut fields: Vec<_> = fields.collect();
    if fields.len() > UNSORTED_MAX {
        fields.sort_unstable_by_key(|(name, _)| *name);
    }
    fields
}

fn by_element(left: &(PathElement, FieldSet), right: &(PathElement, FieldSet)) -> Ordering {
    left.0.cmp(&right.0)
}

fn without(left: &[PathElement], right: &[PathElement]) -> Vec<PathElement> {
    let mut out = Vec::new();
    zip(left, right, Ord::cmp, |left, right| out.extend(left.filter(|_| right.is_none()).cloned()));
    out
}

/// Walks two sorted lists in step, pairing equal items.
fn zip<'v, T>(
    left: &'v [T],
    right: &'v [T],
    compare: impl Fn(&T, &T) -> Ordering,
    mut visit: impl FnMut(Option<&'v T>, Option<&'v T>),
) {
    coracle_budget::spend(left.len() + right.len());
    let (mut left, mut right) = (left.iter().peekable(), right.iter().peekable());
    loop {
        let order = match (left.peek(), right.peek()) {
            (None, None) => return,
            (Some(_), None) => Ordering::Less,
            (None, Some(_)) => Ordering::Greater,
            (Some(left), Some(right)) => compare(left, right),
        };
        let one = if order.is_le() { left.next() } else { None };
        let other = if order.is_ge() { right.next() } else { None };
        visit(one, other);
    }
}
