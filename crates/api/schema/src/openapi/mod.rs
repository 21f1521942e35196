//! OpenAPI documents for the served resources: v3 per group and version, and one v2 document for all.
//!
//! Documents are rendered on demand from the schemas and a list of [`Served`] resources, built-in or custom. The caller
//! caches their compressed bytes under [`hash`]. They are large with many CRDs, so [`write`](fn@write) streams them.

mod custom;
mod describe;
pub mod gnostic;
mod paths;
mod schema;

use std::collections::BTreeSet;
use std::io;

use aws_lc_rs::digest::{self, SHA256};
use coracle_api_meta::{GroupVersion, Gvk, Map, Value};
use coracle_api_types::catalogue;
use coracle_json::json;
use data_encoding::HEXUPPER;

use crate::model::Schemas;

/// A served resource in one group and version.
#[derive(Debug, Clone, PartialEq)]
pub struct Served {
    /// The name in URL paths.
    pub plural: String,
    /// The kind of one object, such as `Pod`.
    pub kind: String,
    /// `PodList`.
    pub list_kind: String,
    /// Whether objects live in namespaces.
    pub namespaced: bool,
    /// The supported verbs, which determine the documented operations.
    pub verbs: Vec<String>,
    /// Each gets paths of its own.
    pub subresources: Vec<ServedSubresource>,
    /// The `openAPIV3Schema` of a custom resource. `None` for built-in kinds.
    pub custom: Option<Value>,
    /// Changes whenever the schema does.
    pub fingerprint: String,
}

/// A subresource of a [`Served`] resource.
#[derive(Debug, Clone, PartialEq)]
pub struct ServedSubresource {
    /// The last segment of the path, such as `status`.
    pub name: String,
    /// The kind that is read and written, which may differ from the resource's.
    pub gvk: Gvk,
    /// The supported verbs, as discovery lists them.
    pub verbs: Vec<String>,
}

impl Served {
    /// Describes a built-in resource from the catalogue.
    #[must_use]
    pub fn builtin(row: &catalogue::Resource) -> Self {
        let subresource = |sub: &catalogue::Subresource| {
            let (group, version) = match sub.kind_group_version.rsplit_once('/') {
                Some(pair) => pair,
                None if sub.kind_group_version.is_empty() => (row.group, row.version),
                None => ("", sub.kind_group_version),
            };
            ServedSubresource {
                name: sub.name.to_owned(),
                gvk: Gvk::new(group, version, sub.kind),
                verbs: sub.verbs.iter().map(ToString::to_string).collect(),
            }
        };
        Self {
            plural: row.plural.to_owned(),
            kind: row.kind.to_owned(),
            list_kind: format!("{}List", row.kind),
            namespaced: row.namespaced,
            verbs: row.verbs.iter().map(ToString::to_string).collect(),
            subresources: row.subresources.iter().map(subresource).collect(),
            custom: None,
            fingerprint: String::new(),
        }
    }
}

/// The OpenAPI version being rendered. References and parameters differ between them.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Dialect {
    V2,
    V3,
}

impl Dialect {
    fn reference(self, name: &str) -> Value {
        let section = if self == Self::V2 { "definitions" } else { "components/schemas" };
        json!({ "$ref": format!("#/{section}/{name}") })
    }
}

/// Returns the document's key in the index and its path under `/openapi/v3/`: `api/v1`, `apis/apps/v1`.
#[must_use]
pub fn path_of(gv: &GroupVersion) -> String {
    if gv.group.is_empty() { format!("api/{}", gv.version) } else { format!("apis/{}/{}", gv.group, gv.version) }
}

/// Returns the `hash` for the document's URL and `ETag`, without rendering it. It changes whenever the document does.
#[must_use]
pub fn hash(kubernetes: coracle_api_meta::KubeVersion, gv: &GroupVersion, resources: &[Served]) -> String {
    let mut digest = digest::Context::new(&SHA256);
    digest.update(env!("CARGO_PKG_VERSION").as_bytes());
    digest.update(format!("{kubernetes} {gv:?}").as_bytes());
    for resource in resources {
        digest.update(format!("{:?}", Served { custom: None, ..resource.clone() }).as_bytes());
    }
    HEXUPPER.encode(digest.finish().as_ref())
}

/// Renders the response to `/openapi/v3`.
#[must_use]
pub fn v3_index<'a>(documents: impl Iterator<Item = (&'a GroupVersion, String)>) -> Value {
    let paths: Map = documents
        .map(|(gv, hash)| {
            let path = path_of(gv);
            let url = format!("/openapi/v3/{path}?hash={hash}");
            (path, json!({ "serverRelativeURL": url }))
        })
        .collect();
    json!({ "paths": paths })
}

/// Renders the v3 document for one group and version.
#[must_use]
pub fn v3_document(schemas: &Schemas, gv: &GroupVersion, resources: &[Served]) -> Value {
    let mut builder = DocumentBuilder::new(schemas, Dialect::V3);
    builder.add(gv, resources);
    json!({
        "openapi": "3.0.0",
        "info": { "title": "Kubernetes", "version": "unversioned" },
        "paths": builder.paths,
        "components": {
            "schemas": builder.definitions,
            "securitySchemes": { "BearerToken": { "type": "apiKey", "in": "header", "name": "authorization" } },
        },
    })
}

/// Renders the Swagger 2.0 document for all groups.
#[must_use]
pub fn v2_document<'a>(
    schemas: &Schemas,
    version: &str,
    versions: impl Iterator<Item = (&'a GroupVersion, &'a [Served])>,
) -> Value {
    let mut builder = DocumentBuilder::new(schemas, Dialect::V2);
    for (gv, resources) in versions {
        builder.add(gv, resources);
    }
    json!({
        "swagger": "2.0",
        "info": { "title": "Kubernetes", "version": version },
        "paths": builder.paths,
        "definitions": builder.definitions,
        "securityDefinitions": { "BearerToken": { "type": "apiKey", "in": "header", "name": "authorization" } },
        "security": [{ "BearerToken": [] }],
    })
}

/// The document to write.
#[derive(Debug, Clone, Copy)]
pub enum Document<'a> {
    /// The Swagger 2.0 document for all groups, with the server version.
    V2(&'a str),
    /// The v3 document for one group and version.
    V3,
}

/// Streams a document of built-in and custom resources, rendering one custom resource at a time. `make` describes a
/// resource; its second argument is false when only the paths are needed, not the schema.
pub fn write<T>(
    document: Document<'_>,
    schemas: &Schemas,
    versions: &[(GroupVersion, Vec<T>)],
    is_custom: &dyn Fn(&T) -> bool,
    make: &dyn Fn(&T, bool) -> Served,
    out: &mut dyn io::Write,
) -> io::Result<()> {
    let dialect = if matches!(document, Document::V3) { Dialect::V3 } else { Dialect::V2 };
    let mut builder = DocumentBuilder::new(schemas, dialect);
    let mut custom = Vec::new();
    for (gv, rows) in versions {
        let entries: Vec<Served> = rows.iter().filter(|row| !is_custom(row)).map(|row| make(row, true)).collect();
        builder.add(gv, &entries);
        custom.extend(rows.iter().filter(|row| is_custom(row)).map(|row| (gv, row)));
    }
    let start = match document {
        Document::V2(version) => json!({ "swagger": "2.0", "info": { "title": "Kubernetes", "version": version } }),
        Document::V3 => json!({ "openapi": "3.0.0", "info": { "title": "Kubernetes", "version": "unversioned" } }),
    };
    out.write_all(start.to_string().trim_end_matches('}').as_bytes())?;
    out.write_all(b"},\"paths\":{")?;
    let mut first = true;
    let mut written: BTreeSet<String> = BTreeSet::new();
    write_entries(&builder.paths, &mut written, &mut first, out)?;
    let name_of = |gvk: &Gvk| component_of(schemas, gvk);
    for (gv, row) in &custom {
        let mut entries = Map::new();
        let resource = make(row, false);
        // The `scale` subresource has a built-in kind.
        let kinds = resource
            .subresources
            .iter()
            .filter_map(|sub| builtin_name(schemas, &sub.gvk.group_version(), &sub.gvk.kind));
        let missing: Vec<String> = kinds.filter(|name| !builder.definitions.contains_key(name)).collect();
        if !missing.is_empty() {
            schema::add(schemas, dialect, gv, &missing, &mut builder.definitions);
        }
        paths::add(dialect, gv, &[resource], &name_of, &mut entries);
        write_entries(&entries, &mut written, &mut first, out)?;
    }
    let (open, security) = match document {
        Document::V2(_) => ("},\"definitions\":{", "securityDefinitions"),
        Document::V3 => ("},\"components\":{\"schemas\":{", "securitySchemes"),
    };
    out.write_all(open.as_bytes())?;
    (first, written) = (true, BTreeSet::new());
    write_entries(&builder.definitions, &mut written, &mut first, out)?;
    for (gv, row) in &custom {
        let mut entries = Map::new();
        let resource = make(row, true);
        custom::add(dialect, gv, &resource, resource.custom.as_ref().unwrap_or(&Value::Null), &mut entries);
        write_entries(&entries, &mut written, &mut first, out)?;
    }
    let token = json!({ "BearerToken": { "type": "apiKey", "in": "header", "name": "authorization" } });
    write!(out, "}},\"{security}\":{token}")?;
    out.write_all(if dialect == Dialect::V2 { b",\"security\":[{\"BearerToken\":[]}]}" } else { b"}}" })
}

/// Writes the entries of a map that have not been written yet.
fn write_entries(
    entries: &Map,
    written: &mut BTreeSet<String>,
    first: &mut bool,
    out: &mut dyn io::Write,
) -> io::Result<()> {
    for (name, value) in entries {
        if written.insert(name.clone()) {
            let comma = if std::mem::replace(first, false) { "" } else { "," };
            write!(out, "{comma}{}:{value}", Value::from(name.as_str()))?;
        }
    }
    Ok(())
}

/// A document being built.
struct DocumentBuilder<'s> {
    schemas: &'s Schemas,
    dialect: Dialect,
    paths: Map,
    definitions: Map,
}

impl<'s> DocumentBuilder<'s> {
    fn new(schemas: &'s Schemas, dialect: Dialect) -> Self {
        Self { schemas, dialect, paths: Map::new(), definitions: Map::new() }
    }

    fn add(&mut self, gv: &GroupVersion, resources: &[Served]) {
        let schemas = self.schemas;
        paths::add(self.dialect, gv, resources, &|gvk: &Gvk| component_of(schemas, gvk), &mut self.paths);
        let mut roots: Vec<String> = schema::SHARED.iter().map(ToString::to_string).collect();
        for resource in resources {
            let mut kinds = vec![(gv.clone(), resource.kind.as_str())];
            if resource.verbs.iter().any(|verb| verb == "list") {
                kinds.push((gv.clone(), resource.list_kind.as_str()));
            }
            let subresources = resource.subresources.iter();
            kinds.extend(subresources.map(|sub| (sub.gvk.group_version(), sub.gvk.kind.as_str())));
            for (gv, kind) in kinds {
                roots.extend(builtin_name(schemas, &gv, kind));
            }
            if let Some(schema) = &resource.custom {
                custom::add(self.dialect, gv, resource, schema, &mut self.definitions);
            }
        }
        schema::add(self.schemas, self.dialect, gv, &roots, &mut self.definitions);
    }
}

/// Returns the definition name of a built-in kind.
fn builtin_name(schemas: &Schemas, gv: &GroupVersion, kind: &str) -> Option<String> {
    let ty = schemas.kind(&Gvk::new(gv.group.clone(), gv.version.clone(), kind))?;
    schemas.as_struct(ty).map(|ty| ty.name.clone())
}

/// Returns the definition name of a built-in or custom kind.
fn component_of(schemas: &Schemas, gvk: &Gvk) -> String {
    let gv = gvk.group_version();
    builtin_name(schemas, &gv, &gvk.kind).unwrap_or_else(|| custom::name(&gv, &gvk.kind))
}
