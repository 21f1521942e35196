//! The parts of a CRD that all its served versions share: lazily compiled schemas and conversion settings.

use std::fmt;
use std::sync::OnceLock;

use bytes::Bytes;
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_api_schema::crd::{self as schema, CompiledSchema};
use coracle_store::{Entry, Revision};

use crate::outgoing::{CallRecord, Hook};

/// One revision of a CRD.
pub(crate) struct Crd {
    /// The CRD's bytes, shared with the store. Schemas are parsed from here on demand.
    bytes: Bytes,
    /// The revision of the CRD. Objects written later were validated against it.
    changed: Revision,
    /// `<plural>.<group>`.
    pub name: String,
    pub kind: String,
    pub versions: Vec<Version>,
    /// Index of the storage version.
    pub storage: usize,
    /// The conversion webhook, or the error in its configuration. `None` if versions differ only by name.
    pub webhook: Option<Result<Webhook, String>>,
    pub terminating: bool,
}

pub(crate) struct Version {
    pub name: String,
    /// For example, `stable.example.com/v1`.
    pub api_version: String,
    /// The leading bytes of every object stored in this version.
    prefix: String,
    compiled: OnceLock<CompiledSchema>,
}

/// `spec.conversion.webhook`.
pub(crate) struct Webhook {
    pub hook: Hook,
    /// `v1` or `v1beta1`. `None` if the webhook supports neither.
    pub review_version: Option<&'static str>,
    pub calls: CallRecord,
}

impl fmt::Debug for Crd {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "Definition({} at {})", self.name, self.changed)
    }
}

pub(crate) fn versions(crd: &Value) -> &[Value] {
    crd.at(&["spec", "versions"]).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default()
}

impl Crd {
    /// Returns `None` if the CRD has no storage version.
    pub(crate) fn read(crd: &Value, entry: &Entry) -> Option<Self> {
        let group = crd.str_at(&["spec", "group"]);
        let kind = crd.str_at(&["spec", "names", "kind"]);
        let version = |version: &Value| {
            let name = version.str_at(&["name"]).to_owned();
            let api_version = format!("{group}/{name}");
            let prefix =
                format!("{{\"kind\":{},\"apiVersion\":{},", Value::from(kind), Value::from(api_version.as_str()));
            Version { name, api_version, prefix, compiled: OnceLock::new() }
        };
        Some(Self {
            bytes: entry.value.clone(),
            changed: entry.modified,
            name: crd.name().to_owned(),
            kind: kind.to_owned(),
            storage: versions(crd).iter().position(|item| item.get("storage") == Some(&Value::Bool(true)))?,
            versions: versions(crd).iter().map(version).collect(),
            webhook: webhook(crd),
            terminating: !crd.meta_str("deletionTimestamp").is_empty(),
        })
    }

    /// Returns the revision at which the CRD was last written.
    pub(crate) fn changed(&self) -> Revision {
        self.changed
    }

    /// Returns whether `other` serves objects identically, differing at most in status and metadata.
    /// Source: `crdHandler.updateCustomResourceDefinition`.
    pub(crate) fn serves_like(&self, other: &Self) -> bool {
        let read = |crd: &Self| Value::parse_lazy(&crd.bytes, "metadata").unwrap_or_default();
        self.changed == other.changed || {
            let this = read(self);
            let other = read(other);
            this.uid() == other.uid() && this["spec"] == other["spec"]
        }
    }

    /// Parses the `openAPIV3Schema` of a version. The result is not cached.
    pub(crate) fn schema(&self, version: usize) -> Value {
        let mut crd = coracle_json::from_slice::<Value>(&self.bytes).unwrap_or_default();
        let schema = crd.pointer_mut(&format!("/spec/versions/{version}/schema/openAPIV3Schema"));
        schema.map(Value::take).unwrap_or_default()
    }

    /// Returns the compiled schema of a version.
    pub(crate) fn compiled(&self, version: usize) -> Option<&CompiledSchema> {
        let item = self.versions.get(version)?;
        Some(item.compiled.get_or_init(|| match self.schema(version) {
            Value::Null => schema::schemaless(),
            schema => schema::compile_stored(&schema),
        }))
    }

    /// Returns the version that `bytes` are stored in, or `None` if the CRD no longer has it.
    pub(crate) fn version_of(&self, bytes: &[u8]) -> Option<usize> {
        self.versions.iter().position(|version| bytes.starts_with(version.prefix.as_bytes()))
    }

    /// Returns whether an entry can be served unchanged: it was written in `version`, after this revision of the CRD.
    pub(crate) fn serves_as_stored(&self, version: usize, entry: &Entry) -> bool {
        let in_version = self.versions.get(version).is_some_and(|item| entry.value.starts_with(item.prefix.as_bytes()));
        in_version && entry.modified > self.changed
    }
}

fn webhook(crd: &Value) -> Option<Result<Webhook, String>> {
    let conversion = crd.at(&["spec", "conversion"]).filter(|item| item.str_at(&["strategy"]) == "Webhook")?;
    let config = conversion.at(&["webhook", "clientConfig"]).unwrap_or(&Value::Null);
    let named = conversion.at(&["webhook", "conversionReviewVersions"]).and_then(Value::as_array);
    let supported = |name: &Value| match name.as_str() {
        Some("v1") => Some("v1"),
        Some("v1beta1") => Some("v1beta1"),
        _ => None,
    };
    let review_version = named.into_iter().flatten().find_map(supported);
    let calls = CallRecord::new(&format!("the conversion webhook of the CRD {}", crd.name()));
    Some(Hook::read(config).map(|hook| Webhook { hook, review_version, calls }))
}
