//! Finds what an object says about other objects, by the conventions that APIs share, and so for custom resources too.

use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;

/// These hold what users and controllers have stored, or say who depends on the object.
const OPAQUE_FIELDS: [&str; 9] = [
    "data",
    "binaryData",
    "labels",
    "matchLabels",
    "managedFields",
    "openAPIV3Schema",
    "ownerReferences",
    "status",
    "subjects",
];

/// A text that may be the name of another object.
pub(super) struct Reference<'a> {
    pub name: &'a str,
    /// The namespace that is given beside the name.
    pub namespace: Option<&'a str>,
    /// The kind that is given beside the name.
    kind: Option<&'a str>,
    field: &'a str,
}

impl Reference<'_> {
    /// Returns whether the name stands for an object of this kind. Without a `kind` beside it, the field must be named after the
    /// kind, as `storageClassName`, `policyName` and `cert-manager.io/cluster-issuer` are.
    pub fn is_to(&self, kind: &str) -> bool {
        if let Some(given) = self.kind {
            return given == kind;
        }

        let field = if self.field == "provisioner" { "driver" } else { self.field };
        let word = field.replace(|it: char| !it.is_ascii_alphanumeric(), "").to_ascii_lowercase();
        let word = ["name", "ref", "refs"].iter().find_map(|end| word.strip_suffix(end)).unwrap_or(&word);
        let kind = kind.to_ascii_lowercase();
        !word.is_empty() && (word.ends_with(&kind) || kind.ends_with(word))
    }
}

/// Returns each text of an object that may name another.
pub(super) fn of(object: &Value) -> Vec<Reference<'_>> {
    let mut found = Vec::new();
    let mut unvisited = vec![("", object)];
    while let Some((parent, value)) = unvisited.pop() {
        unvisited.extend(value.items().iter().map(|element| (parent, element)));

        for (field, member) in value.as_object().into_iter().flatten() {
            let field = field.as_str();
            match member.as_str() {
                _ if OPAQUE_FIELDS.contains(&field) => {}
                None => unvisited.push((field, member)),
                Some(name) if field == "name" => {
                    let namespace = value["namespace"].as_str();
                    found.push(Reference { name, namespace, kind: value["kind"].as_str(), field: parent });
                }
                Some(name) => found.push(Reference { name, namespace: None, kind: None, field }),
            }
        }
    }
    found
}

/// Returns whether a field such as `namespace` or `targetNamespace` names the namespace.
pub(super) fn mentions(object: &Value, namespace: &str) -> bool {
    let is_mention = |it: &Reference<'_>| it.field == "namespace" || it.field.ends_with("Namespace");
    of(object).iter().any(|it| it.name == namespace && is_mention(it))
}
