//! Iterators over a [`Map`], and collecting into one.

use indexmap::map;

use crate::map::Fields;
use crate::{Map, Value};

/// Defines an iterator over either representation of a map that yields `$item`.
macro_rules! map_iterator {
    ($name:ident $(<$life:lifetime>)?, $item:ty, $small:ty, $large:ty, $project:expr) => {
        #[derive(Debug)]
        pub struct $name $(<$life>)? (Inner<$small, $large>);

        impl $(<$life>)? Iterator for $name $(<$life>)? {
            type Item = $item;

            fn next(&mut self) -> Option<Self::Item> {
                match &mut self.0 {
                    Inner::Small(fields) => fields.next().map($project),
                    Inner::Large(fields) => fields.next(),
                }
            }

            fn size_hint(&self) -> (usize, Option<usize>) {
                match &self.0 {
                    Inner::Small(fields) => fields.size_hint(),
                    Inner::Large(fields) => fields.size_hint(),
                }
            }
        }

        impl $(<$life>)? DoubleEndedIterator for $name $(<$life>)? {
            fn next_back(&mut self) -> Option<Self::Item> {
                match &mut self.0 {
                    Inner::Small(fields) => fields.next_back().map($project),
                    Inner::Large(fields) => fields.next_back(),
                }
            }
        }

        impl $(<$life>)? ExactSizeIterator for $name $(<$life>)? {}
    };
}

#[derive(Debug, Clone)]
enum Inner<F, M> {
    Small(F),
    Large(M),
}

type Field = (String, Value);

map_iterator!(Iter<'a>, (&'a String, &'a Value), std::slice::Iter<'a, Field>, map::Iter<'a, String, Value>, |(
    name,
    value,
)| {
    (name, value)
});
map_iterator!(
    IterMut<'a>,
    (&'a String, &'a mut Value),
    std::slice::IterMut<'a, Field>,
    map::IterMut<'a, String, Value>,
    |(name, value)| (&*name, value)
);
map_iterator!(IntoIter, Field, std::vec::IntoIter<Field>, map::IntoIter<String, Value>, |field| field);

impl Clone for Iter<'_> {
    fn clone(&self) -> Self {
        Self(self.0.clone())
    }
}

impl Map {
    /// Iterates over the names and values, in insertion order.
    pub fn iter(&self) -> Iter<'_> {
        Iter(match self.parsed() {
            Fields::Small(fields) => Inner::Small(fields.iter()),
            Fields::Large(fields) => Inner::Large(fields.iter()),
        })
    }

    /// Like [`Self::iter`], with mutable values.
    pub fn iter_mut(&mut self) -> IterMut<'_> {
        IterMut(match self.parsed_mut() {
            Fields::Small(fields) => Inner::Small(fields.iter_mut()),
            Fields::Large(fields) => Inner::Large(fields.iter_mut()),
        })
    }

    /// Iterates over the names, in insertion order.
    pub fn keys(&self) -> impl DoubleEndedIterator<Item = &String> + ExactSizeIterator + Clone {
        self.iter().map(|(name, _)| name)
    }

    /// Iterates over the values, in insertion order.
    pub fn values(&self) -> impl DoubleEndedIterator<Item = &Value> + ExactSizeIterator + Clone {
        self.iter().map(|(_, value)| value)
    }

    /// Like [`Self::values`], with mutable values.
    pub fn values_mut(&mut self) -> impl DoubleEndedIterator<Item = &mut Value> + ExactSizeIterator {
        self.iter_mut().map(|(_, value)| value)
    }
}

impl<'a> IntoIterator for &'a Map {
    type Item = (&'a String, &'a Value);
    type IntoIter = Iter<'a>;

    fn into_iter(self) -> Iter<'a> {
        self.iter()
    }
}

impl<'a> IntoIterator for &'a mut Map {
    type Item = (&'a String, &'a mut Value);
    type IntoIter = IterMut<'a>;

    fn into_iter(self) -> IterMut<'a> {
        self.iter_mut()
    }
}

impl IntoIterator for Map {
    type Item = Field;
    type IntoIter = IntoIter;

    fn into_iter(self) -> IntoIter {
        IntoIter(match self.into_parsed() {
            Fields::Small(fields) => Inner::Small(fields.into_iter()),
            Fields::Large(fields) => Inner::Large(fields.into_iter()),
        })
    }
}

impl Extend<Field> for Map {
    fn extend<T: IntoIterator<Item = Field>>(&mut self, fields: T) {
        for (name, value) in fields {
            self.insert(name, value);
        }
    }
}

impl FromIterator<Field> for Map {
    fn from_iter<T: IntoIterator<Item = Field>>(fields: T) -> Self {
        let fields = fields.into_iter();
        let mut map = Self::with_capacity(fields.size_hint().0);
        map.extend(fields);
        map
    }
}
