//! Resource lists. Source: `k8s.io/apiserver/pkg/quota/v1/resources.go`.

use std::collections::BTreeMap;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Map, Quantity, Value};

/// Parsing a quantity, and copying its name into a few lists.
const STEPS_PER_QUANTITY: usize = 16;
/// The memory of an entry apart from its name.
pub(super) const ENTRY_BYTES: usize = 64;

/// Quantities by resource name.
#[derive(Debug, Clone, Default, PartialEq, Eq)]
pub struct ResourceList(BTreeMap<String, Quantity>);

impl ResourceList {
    /// Parses a resource list, skipping values that are not quantities.
    #[must_use]
    pub fn parse(list: Option<&Value>) -> Self {
        let items = list.and_then(Value::as_object).into_iter().flatten();
        Self(items.filter_map(|(name, value)| Some((name.clone(), quantity(value)?))).collect())
    }

    #[must_use]
    pub fn at(object: &Value, path: &[&str]) -> Self {
        Self::parse(object.at(path))
    }

    #[must_use]
    pub fn to_value(&self) -> Value {
        let items = self.0.iter().map(|(name, amount)| (name.clone(), Value::from(amount.to_string())));
        Value::Object(items.collect::<Map>())
    }

    #[must_use]
    pub fn get(&self, name: &str) -> Option<&Quantity> {
        self.0.get(name)
    }

    pub fn set(&mut self, name: impl Into<String>, amount: Quantity) {
        self.0.insert(name.into(), amount);
    }

    pub fn iter(&self) -> impl Iterator<Item = (&str, &Quantity)> {
        self.0.iter().map(|(name, amount)| (name.as_str(), amount))
    }

    pub fn names(&self) -> impl Iterator<Item = &str> {
        self.0.keys().map(String::as_str)
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    #[must_use]
    pub fn contains(&self, name: &str) -> bool {
        self.0.contains_key(name)
    }

    pub fn add(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            let sum = self.0.get(name).map_or(*amount, |current| current.plus(amount));
            self.0.insert(name.clone(), sum);
        }
    }

    /// Like `add`, but only for resources that `self` already has.
    pub fn add_existing(&mut self, other: &Self) {
        for (name, amount) in &mut self.0 {
            if let Some(more) = other.0.get(name) {
                *amount = amount.plus(more);
            }
        }
    }

    /// Sets each resource to the maximum of both lists.
    pub fn max_with(&mut self, other: &Self) {
        for (name, amount) in &other.0 {
            if self.0.get(name).is_none_or(|current| amount > current) {
                self.0.insert(name.clone(), *amount);
            }
        }
    }

    /// Subtracts `other`, clamping each result at zero.
    #[must_use]
    pub fn minus(&self, other: &Self) -> Self {
        let mut remainder = self.clone();
        for (name, amount) in &mut remainder.0 {
            if let Some(current) = other.0.get(name) {
                let difference = amount.minus(current);
                *amount = if difference.is_negative() { Quantity::ZERO } else { difference };
            }
        }
        remainder
    }

    pub fn retain(&mut self, keep: impl Fn(&str, &Quantity) -> bool) {
        self.0.retain(|name, amount| keep(name, amount));
    }

    /// Returns the resources whose names satisfy `keep`.
    #[must_use]
    pub fn filter(&self, keep: impl Fn(&str) -> bool) -> Self {
        let mut kept = self.clone();
        kept.retain(|name, _| keep(name));
        kept
    }

    /// Formats the list as `cpu=1,memory=2Gi`. Source: `resourcequota.prettyPrint`.
    #[must_use]
    pub fn pretty_print(&self) -> String {
        self.0.iter().map(|(name, amount)| format!("{name}={amount}")).collect::<Vec<_>>().join(",")
    }
}

impl FromIterator<(String, Quantity)> for ResourceList {
    fn from_iter<I: IntoIterator<Item = (String, Quantity)>>(items: I) -> Self {
        Self(items.into_iter().collect())
    }
}

/// Parses a JSON string or number as a quantity.
pub(super) fn quantity(value: &Value) -> Option<Quantity> {
    coracle_budget::spend(STEPS_PER_QUANTITY);
    match value {
        Value::String(text) => Quantity::parse(text).ok(),
        Value::Number(number) => Quantity::parse(&number.to_string()).ok(),
        _ => None,
    }
}
