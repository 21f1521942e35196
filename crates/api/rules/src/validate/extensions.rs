//! Validation of CRDs (except the contents of their schemas) and APIServices.

use std::collections::BTreeSet;

use base64::Engine;
use coracle_api_meta::{FieldError, FieldPath, Value, go_is_print, names};

use super::webhook;
use crate::cursor::{Cursor, Errors};
use crate::edit::remove_field;
use crate::equality::semantic_eq;
use crate::formats;

const APPROVED: &str = "api-approved.kubernetes.io";
const COLUMN_TYPES: &[&str] = &["boolean", "date", "integer", "number", "string"];
const COLUMN_FORMATS: &[&str] = &["byte", "date", "date-time", "double", "float", "int32", "int64", "password"];
const SELECTABLE_FIELDS_MAX: usize = 8;
/// Go names of the keywords allowed at the root of a schema when the status subresource is enabled.
const ROOT_FIELDS: [&str; 22] = [
    "Description",
    "Type",
    "Format",
    "Title",
    "Maximum",
    "ExclusiveMaximum",
    "Minimum",
    "ExclusiveMinimum",
    "MaxLength",
    "MinLength",
    "Pattern",
    "MaxItems",
    "MinItems",
    "UniqueItems",
    "MultipleOf",
    "Required",
    "Items",
    "Properties",
    "ExternalDocs",
    "Example",
    "XPreserveUnknownFields",
    "XValidations",
];

pub fn crd(crd: &Cursor<'_>, errors: &mut Errors) {
    let name = crd.get_path("metadata.name");
    if !name.is_empty() && name.str() != full_name(crd) {
        name.invalid(errors, r#"must be spec.names.plural+"."+spec.group"#);
    }
    spec(&crd.get("spec"), true, errors);
    // `acceptedNames` is not validated here: upstream's naming controller sets it later.
    stored_versions(crd, errors);
    approval(crd, None, errors);
    preserve_unknown_fields(crd, errors);
}

pub fn crd_update(new: &Cursor<'_>, old: &Cursor<'_>, errors: &mut Errors) {
    let spec = new.get("spec");
    let old_spec = old.get("spec");
    let old_versions = old_spec.get_path("conversion.webhook.conversionReviewVersions");
    self::spec(&spec, old_versions.is_empty() || webhook::has_supported_version(&old_versions), errors);
    let established = old
        .get_path("status.conditions")
        .items()
        .iter()
        .any(|condition| condition.str_field("type") == "Established" && condition.str_field("status") == "True");
    if established {
        spec.get("scope").immutable(errors, &old_spec.get("scope"));
        spec.get_path("names.kind").immutable(errors, &old_spec.get_path("names.kind"));
    }
    spec.get("group").immutable(errors, &old_spec.get("group"));
    spec.get_path("names.plural").immutable(errors, &old_spec.get_path("names.plural"));
    status(new, errors);
    approval(new, Some(old), errors);
    if !old_spec.bool_field("preserveUnknownFields") {
        preserve_unknown_fields(new, errors);
    }
}

pub fn crd_status(new: &Cursor<'_>, _old: &Cursor<'_>, errors: &mut Errors) {
    self::names(&new.get_path("status.acceptedNames"), errors);
}

/// Returns the versions as upstream's internal type has them, without the fields that all versions share.
fn internal_versions(versions: &Cursor<'_>) -> Value {
    let mut internal: Vec<Value> = versions.items().iter().map(|version| version.value().clone()).collect();
    for field in ["schema", "subresources", "additionalPrinterColumns", "selectableFields"] {
        if internal
            .windows(2)
            .all(|pair| pair.first().map(|version| version.get(field)) == pair.last().map(|version| version.get(field)))
        {
            internal.iter_mut().for_each(|version| remove_field(version, field));
        }
    }
    internal.into()
}

fn full_name(crd: &Cursor<'_>) -> String {
    let spec = crd.get("spec");
    format!("{}.{}", spec.get("names").str_field("plural"), spec.str_field("group"))
}

/// Returns a field of a version at the path that upstream reports: directly under `spec` if all versions agree.
fn version_part<'v>(spec: &Cursor<'v>, version: &Cursor<'v>, field: &'v str) -> Cursor<'v> {
    let versions = spec.get("versions").items();
    let first = versions.first().map(|version| version.get(field));
    let shared = first.filter(|first| {
        !first.is_empty() && versions.iter().all(|version| semantic_eq(version.get(field).value(), first.value()))
    });
    let top = if field == "schema" { "validation" } else { field };
    shared.map_or_else(|| version.get(field), |shared| spec.get(top).with_value(shared.value()))
}

/// Returns a field of each version, or only once if all versions agree.
fn parts<'v>(spec: &Cursor<'v>, field: &'v str) -> Vec<Cursor<'v>> {
    let versions = spec.get("versions").items();
    let shared = versions.first().is_some_and(|first| {
        !first.get(field).is_empty()
            && versions.iter().all(|version| semantic_eq(version.get(field).value(), first.get(field).value()))
    });
    if shared {
        return versions.first().map(|version| version_part(spec, version, field)).into_iter().collect();
    }
    versions.iter().map(|version| version.get(field)).collect()
}

/// Upstream's internal type repeats the first version's name in `spec.version`.
fn first_version(name: &Cursor<'_>, errors: &mut Errors) {
    let problems = names::is_dns1035_label(name.str());
    if !name.is_empty() && !problems.is_empty() {
        name.invalid(errors, problems.join(","));
    }
}

fn spec(spec: &Cursor<'_>, require_supported_version: bool, errors: &mut Errors) {
    let group = spec.get("group");
    let problems = names::is_dns1123_subdomain(group.str());
    if group.is_empty() {
        group.required(errors, "");
    } else if !problems.is_empty() {
        group.invalid(errors, problems.join(","));
    } else if !group.str().contains('.') {
        group.invalid(errors, "should be a domain with at least one dot");
    }
    let scope = spec.get("scope");
    scope.required_one_of(errors, &["Cluster", "Namespaced"]);
    let versions = spec.get("versions");
    for version in versions.items() {
        let schema = version.get("schema").get("openAPIV3Schema");
        if !schema.exists() {
            schema.required(errors, "");
        }
    }
    let mut seen = Vec::new();
    for version in versions.items() {
        let name = version.get("name");
        let problems = names::is_dns1035_label(name.str());
        if !problems.is_empty() {
            name.invalid(errors, problems.join(","));
        }
        seen.push(name.str());
        deprecation_warning(&version, errors);
    }
    let count = seen.len();
    seen.sort();
    seen.dedup();
    if seen.len() != count {
        versions.invalid_as(errors, internal_versions(&versions), "must contain unique version names");
    }
    if versions.items().iter().filter(|version| version.bool_field("storage")).count() != 1 {
        versions.invalid_as(
            errors,
            internal_versions(&versions),
            "must have exactly one version marked as storage version",
        );
    }
    first_version(&spec.get("version").with_value(versions.index(0).get("name").value()), errors);
    let names = spec.get("names");
    for field in ["plural", "singular", "kind", "listKind"] {
        if names.get(field).is_empty() {
            names.get(field).required(errors, "");
        }
    }
    self::names(&names, errors);
    parts(spec, "subresources").iter().for_each(|part| subresources(part, errors));
    for columns in parts(spec, "additionalPrinterColumns") {
        columns.items().iter().for_each(|item| column(item, errors));
    }
    schemas(spec, errors);
    conversion(&spec.get("conversion"), require_supported_version, errors);
}

/// Checks that depend on the versions' schemas.
fn schemas(spec: &Cursor<'_>, errors: &mut Errors) {
    let versions = spec.get("versions").items();
    let has_status = |version: &Cursor<'_>| version.get("subresources").has("status");
    let schemas = parts(spec, "schema");
    let is_shared = schemas.len() < versions.len();
    for (schema, version) in schemas.iter().zip(&versions) {
        if has_status(version) || (is_shared && versions.iter().any(has_status)) {
            root_fields(&schema.get("openAPIV3Schema"), errors);
        }
    }
    for (fields, version) in parts(spec, "selectableFields").iter().zip(&versions) {
        selectable_fields(fields, version.get("schema").get("openAPIV3Schema").value(), errors);
    }
}

/// Status is validated against its own subschema only, so other constraints at the root would not be enforced.
fn root_fields(schema: &Cursor<'_>, errors: &mut Errors) {
    // `x-kubernetes-validations` is `XValidations` in Go.
    let is_allowed = |keyword: &str| {
        let name = keyword.replace("-kubernetes", "").replace('-', "");
        ROOT_FIELDS.iter().any(|allowed| allowed.eq_ignore_ascii_case(&name))
    };
    let is_set = |value: &Value| !(value.is_null() || *value == false || *value == "");
    if schema.entries().iter().any(|(keyword, value)| is_set(value.value()) && !is_allowed(keyword)) {
        let allowed = ROOT_FIELDS.join(" ");
        let detail = format!(
            "only [{allowed}] fields are allowed at the root of the schema if the status subresource is enabled"
        );
        schema.invalid(errors, detail);
    }
}

fn deprecation_warning(version: &Cursor<'_>, errors: &mut Errors) {
    let warning = version.get("deprecationWarning");
    if !warning.exists() {
        return;
    }
    if !version.bool_field("deprecated") {
        return warning.invalid(errors, "can only be set for deprecated versions");
    }
    if warning.str().len() > 256 {
        warning.invalid(errors, "must be <= 256 characters long");
    }
    if warning.str().is_empty() {
        warning.invalid(errors, "must not be an empty string");
    }
    if let Some((index, _)) = warning.str().char_indices().find(|(_, letter)| !go_is_print(*letter)) {
        let only = "must only contain printable UTF-8 characters";
        warning.invalid(errors, format!("{only}; non-printable character found at index {index}"));
    }
}

fn names(names: &Cursor<'_>, errors: &mut Errors) {
    let check = |at: &Cursor<'_>, mixed: bool, errors: &mut Errors| {
        let name_text = if mixed { at.str().to_lowercase() } else { at.str().to_owned() };
        let problems = names::is_dns1035_label(&name_text).join(",");
        if problems.is_empty() {
            return;
        }
        at.invalid(
            errors,
            if mixed { format!("may have mixed case, but should otherwise match: {problems}") } else { problems },
        );
    };
    for (field, mixed) in [("plural", false), ("singular", false), ("kind", true), ("listKind", true)] {
        let name = names.get(field);
        if !name.is_empty() {
            check(&name, mixed, errors);
        }
    }
    names.get("shortNames").items().iter().for_each(|name| check(name, false, errors));
    let kind = names.get("kind");
    let list = names.get("listKind");
    if !kind.is_empty() && kind.str() == list.str() {
        list.invalid(errors, "kind and listKind may not be the same");
    }
    names.get("categories").items().iter().for_each(|name| check(name, false, errors));
}

fn simple_path(path: &Cursor<'_>, errors: &mut Errors) -> bool {
    let valid = path.str().starts_with('.');
    if !valid {
        path.invalid(errors, "must be a simple json path starting with .");
    }
    valid
}

fn subresources(subresources: &Cursor<'_>, errors: &mut Errors) {
    let scale = subresources.get("scale");
    if !scale.exists() {
        return;
    }
    for (field, root, under) in [
        ("specReplicasPath", ".spec.", "should be a json path under .spec"),
        ("statusReplicasPath", ".status.", "should be a json path under .status"),
    ] {
        let path = scale.get(field);
        if path.is_empty() {
            path.required(errors, "");
        } else if simple_path(&path, errors) && !path.str().starts_with(root) {
            path.invalid(errors, under);
        }
    }
    let path = scale.get("labelSelectorPath");
    let under = [".spec.", ".status."].iter().any(|root| path.str().starts_with(root));
    if !path.is_empty() && simple_path(&path, errors) && !under {
        path.invalid(errors, "should be a json path under either .spec or .status");
    }
}

fn column(column: &Cursor<'_>, errors: &mut Errors) {
    let get = |field| column.get(field);
    let name = get("name");
    let kind = get("type");
    let format = get("format");
    let path = get("jsonPath");
    if name.is_empty() {
        name.required(errors, "");
    }
    let types = format!("must be one of {}", COLUMN_TYPES.join(","));
    if kind.is_empty() {
        kind.required(errors, types);
    } else if !COLUMN_TYPES.contains(&kind.str()) {
        kind.invalid(errors, types);
    }
    if !format.is_empty() && !COLUMN_FORMATS.contains(&format.str()) {
        format.invalid(errors, format!("must be one of {}", COLUMN_FORMATS.join(",")));
    }
    // Upstream reports the `v1beta1` field name.
    let path = column.get("JSONPath").with_value(path.value());
    if path.is_empty() {
        path.required(errors, "");
    } else {
        simple_path(&path, errors);
    }
}

/// Returns the schema of the field at a JSON path, following `properties` and `additionalProperties`.
fn schema_at<'v>(mut schema: &'v Value, path: &str) -> Result<&'v Value, String> {
    let end = |value: &str| value.find(['.', '[', ']']).unwrap_or(value.len());
    let mut rest = path;
    while !rest.is_empty() {
        let step = match rest.strip_prefix('.') {
            Some("") => return Err("unexpected end of JSON path".to_owned()),
            Some(step) => step,
            None if rest.starts_with('[') => return Err("array notation is not allowed".to_owned()),
            None => return Err(format!("expected [ or . but got: {}", &rest[..end(rest).max(1)])),
        };
        let (name, after) = step.split_at(end(step));
        let properties =
            schema.get("properties").and_then(Value::as_object).filter(|properties| !properties.is_empty());
        let next = match properties {
            Some(properties) => properties.get(name),
            None => schema.get("additionalProperties").filter(|schema| schema.is_object()),
        };
        schema = next.ok_or("does not refer to a valid field")?;
        rest = after;
    }
    Ok(schema)
}

fn selectable_fields(fields: &Cursor<'_>, schema: &Value, errors: &mut Errors) {
    let mut seen = BTreeSet::new();
    for field in fields.items() {
        let path = field.get("jsonPath");
        if path.is_empty() {
            path.required(errors, "");
            continue;
        }
        let found = match schema_at(schema, path.str()) {
            Ok(found) => found,
            Err(error) => {
                path.invalid(errors, format!("is an invalid path: {error}"));
                continue;
            }
        };
        if path.str().split('.').nth(1) == Some("metadata") {
            path.invalid(errors, "must not point to fields in metadata");
        }
        if !matches!(found.get("type").and_then(Value::as_str), Some("string" | "boolean" | "integer")) {
            let detail = "must point to a field of type string, boolean or integer. Enum string fields and strings with formats are allowed.";
            path.invalid(errors, detail);
        }
        if !seen.insert(path.str()) {
            path.duplicate(errors);
        }
    }
    if seen.len() > SELECTABLE_FIELDS_MAX {
        errors.push(FieldError::too_many(&fields.path(), seen.len(), SELECTABLE_FIELDS_MAX));
    }
}

fn conversion(conversion: &Cursor<'_>, require_supported_version: bool, errors: &mut Errors) {
    if !conversion.exists() {
        return;
    }
    let strategy = conversion.get("strategy");
    strategy.required_one_of(errors, &["None", "Webhook"]);
    let webhook = conversion.get("webhook");
    // Upstream's internal type has both fields next to `strategy`.
    let config = webhook.get("clientConfig");
    let versions = webhook.get("conversionReviewVersions");
    let config = conversion.get("webhookClientConfig").with_value(config.value());
    let versions = conversion.get("conversionReviewVersions").with_value(versions.value());
    if strategy.str() == "Webhook" {
        if config.exists() {
            webhook::client(&config, errors);
        } else {
            config.required(errors, "required when strategy is set to Webhook");
        }
        webhook::review_versions(&versions, "", require_supported_version, errors);
    } else {
        let detail = "should not be set when strategy is not set to Webhook";
        if config.exists() {
            config.forbidden(errors, detail);
        }
        if !versions.is_empty() {
            versions.forbidden(errors, detail);
        }
    }
}

fn status(crd: &Cursor<'_>, errors: &mut Errors) {
    self::names(&crd.get_path("status.acceptedNames"), errors);
    stored_versions(crd, errors);
}

fn stored_versions(crd: &Cursor<'_>, errors: &mut Errors) {
    let stored = crd.get_path("status.storedVersions");
    if stored.is_empty() {
        return stored.invalid_as(errors, Value::Null, "must have at least one stored version");
    }
    let versions = crd.get_path("spec.versions").items();
    let served: BTreeSet<&str> = versions.iter().map(|version| version.str_field("name")).collect();
    let names: BTreeSet<&str> = stored.strings().into_iter().collect();
    for version in &versions {
        let name = version.str_field("name");
        if version.bool_field("storage") && !names.contains(name) {
            stored.invalid(errors, format!("must have the storage version {name}"));
        }
    }
    for name in stored.items() {
        let value = name.str();
        if !served.contains(value) {
            let detail = format!(
                "missing from spec.versions; {value} was previously a storage version, and must remain in spec.versions until a storage migration ensures no data remains persisted in {value} and removes {value} from status.storedVersions"
            );
            name.invalid(errors, detail);
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Approval {
    Missing,
    Invalid,
    Given,
    Bypassed,
}

fn approval_of(crd: &Cursor<'_>) -> Approval {
    match crd.get_path("metadata.annotations").str_field(APPROVED) {
        "" => Approval::Missing,
        value if value.starts_with("unapproved") => Approval::Bypassed,
        value if value.split_once("://").is_some_and(|(_, rest)| !rest.is_empty() && !rest.starts_with('/')) => {
            Approval::Given
        }
        _ => Approval::Invalid,
    }
}

/// Groups under `k8s.io` and `kubernetes.io` need the API approval annotation.
fn approval(new: &Cursor<'_>, old: Option<&Cursor<'_>>, errors: &mut Errors) {
    let group = new.get("spec").str_field("group");
    let protected = ["k8s.io", "kubernetes.io"]
        .iter()
        .any(|root| group.strip_suffix(root).is_some_and(|rest| rest.is_empty() || rest.ends_with('.')));
    let state = approval_of(new);
    if !protected || old.is_some_and(|old| approval_of(old) == state) {
        return;
    }
    let path = FieldPath::new("metadata").child("annotations").key(APPROVED);
    match state {
        Approval::Missing => {
            let detail = "protected groups must have approval annotation \"api-approved.kubernetes.io\", see https://github.com/kubernetes/enhancements/pull/1111";
            errors.push(FieldError::required(&path, detail));
        }
        Approval::Invalid => {
            let value = new.get_path("metadata.annotations").str_field(APPROVED);
            let detail = "protected groups must have approval annotation \"api-approved.kubernetes.io\" with either a URL or a reason starting with \"unapproved\", see https://github.com/kubernetes/enhancements/pull/1111";
            errors.push(FieldError::invalid(&path, value, detail));
        }
        Approval::Given | Approval::Bypassed => {}
    }
}

fn preserve_unknown_fields(crd: &Cursor<'_>, errors: &mut Errors) {
    let flag = crd.get_path("spec.preserveUnknownFields");
    if flag.bool() {
        let instead = "set x-kubernetes-preserve-unknown-fields to true in spec.versions[*].schema instead";
        flag.invalid(errors, format!("cannot set to true, {instead}"));
    }
}

pub fn api_service(service: &Cursor<'_>, errors: &mut Errors) {
    let spec = service.get("spec");
    let group = spec.get("group");
    let version = spec.get("version");
    let name = service.get_path("metadata.name");
    let expected = format!("{}.{}", version.str(), group.str());
    if !name.is_empty() && name.str() != expected && names::is_path_segment(name.str()).is_empty() {
        name.invalid(errors, format!("must be `spec.version+\".\"+spec.group`: {expected:?}"));
    }
    if group.is_empty() && version.str() != "v1" {
        group.required(errors, "only v1 may have an empty group and it better be legacy kube");
    }
    if !group.is_empty() {
        group.invalid_all(errors, names::is_dns1123_subdomain(group.str()));
    }
    version.invalid_all(errors, names::is_dns1035_label(version.str()));
    for (field, max) in [("groupPriorityMinimum", 20_000), ("versionPriority", 1000)] {
        let priority = spec.get(field);
        if !(1..=max).contains(&priority.int()) {
            priority.invalid_as(errors, priority.int(), format!("must be positive and less than {max}"));
        }
    }
    let target = spec.get("service");
    let bundle = spec.get("caBundle");
    let insecure = spec.get("insecureSkipTLSVerify");
    if !target.exists() {
        if !bundle.is_empty() {
            let bytes = base64::engine::general_purpose::STANDARD.decode(bundle.str()).map_or(0, |bytes| bytes.len());
            bundle.invalid_as(errors, format!("{bytes} bytes"), "local APIServices may not have a caBundle");
        }
        if insecure.bool() {
            insecure.invalid(errors, "local APIServices may not have insecureSkipTLSVerify");
        }
        return;
    }
    for field in ["namespace", "name"] {
        if target.get(field).is_empty() {
            target.get(field).required(errors, "");
        }
    }
    let port = target.get("port");
    let problems = formats::port_number(port.int());
    if !problems.is_empty() {
        port.invalid_as(errors, port.int(), format!("port is not valid: {}", problems.join(", ")));
    }
    if insecure.bool() && !bundle.is_empty() {
        insecure.invalid(errors, "may not be true if caBundle is present");
    }
}

pub fn api_service_status(new: &Cursor<'_>, _old: &Cursor<'_>, errors: &mut Errors) {
    for condition in new.get_path("status.conditions").items() {
        condition.get("status").one_of(errors, &["True", "False", "Unknown"]);
    }
}
