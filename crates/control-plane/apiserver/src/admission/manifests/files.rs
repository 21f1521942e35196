//! Reads and validates a directory of admission manifests.

use std::collections::HashSet;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};

use coracle_api_meta::{Gvk, KubeVersion, ObjectExt as _, Status, Value, yaml};
use coracle_api_policy::expression_errors;
use coracle_api_rules::strategy_in;
use coracle_api_schema::{Limits, builtin_of, decode_value};

use super::{GROUP, SUFFIX};
use crate::config::access::AccessError;

const DIRECTORY_BYTES_MAX: u64 = 16 << 20;

/// A path and its content.
pub(super) type File = (PathBuf, Vec<u8>);

/// Returns the YAML and JSON files of a directory, by name.
pub(super) fn read(directory: &Path) -> Result<Vec<File>, AccessError> {
    let paths = std::fs::read_dir(directory).and_then(|entries| entries.map(|entry| Ok(entry?.path())).collect());
    let mut paths: Vec<PathBuf> = paths.map_err(|error| failure(directory, &error))?;
    paths.retain(|path| {
        let extension = path.extension().unwrap_or_default();
        ["yaml", "yml", "json"].iter().any(|known| extension.eq_ignore_ascii_case(known)) && !path.is_dir()
    });
    paths.sort_by(Ord::cmp);

    let mut files = Vec::new();
    let mut bytes_left = DIRECTORY_BYTES_MAX;
    for path in paths {
        let content = read_file(&path, bytes_left).map_err(|error| failure(&path, &error))?;
        bytes_left -= content.len() as u64;
        files.push((path, content));
    }
    Ok(files)
}

/// Returns the objects of all files by name, with their defaults.
pub(super) fn parse(files: &[File], kinds: &[&str], version: KubeVersion) -> Result<Vec<Value>, AccessError> {
    let mut objects = Vec::new();
    let mut names = HashSet::new();
    for (path, content) in files {
        let text = coracle_api_meta::text::decode(content.to_vec()).map_err(|error| failure(path, &error))?;
        let documents = yaml::all(&text).map_err(|error| failure(path, &error))?;
        for document in documents.into_iter().filter(|document| !document.is_null()).flat_map(without_list) {
            let object = decode(&document, kinds, version).map_err(|error| failure(path, &error))?;
            if !names.insert((object.kind().to_owned(), object.name().to_owned())) {
                return Err(failure(path, &format!("duplicate name {:?}", object.name())));
            }
            objects.push((path, object));
        }
    }

    for (path, binding) in &objects {
        let Some(kind) = binding.kind().strip_suffix("Binding") else { continue };
        let policy = binding.str_at(&["spec", "policyName"]);
        if !names.contains(&(kind.to_owned(), policy.to_owned())) {
            let name = binding.name();
            return Err(failure(path, &format!("binding {name:?} references policy {policy:?}, which is not here")));
        }
    }

    objects.sort_by(|(_, a), (_, b)| a.name().cmp(b.name()));
    Ok(objects.into_iter().map(|(_, object)| object).collect())
}

fn failure(path: &Path, error: &dyn std::fmt::Display) -> AccessError {
    AccessError::new(format!("staticManifestsDir: {}: {error}", path.display()))
}

fn read_file(path: &Path, bytes_max: u64) -> io::Result<Vec<u8>> {
    // Opening a FIFO would block.
    if !std::fs::metadata(path)?.is_file() {
        return Err(io::Error::other("not a regular file"));
    }

    let mut content = Vec::new();
    if std::fs::File::open(path)?.take(bytes_max + 1).read_to_end(&mut content)? as u64 > bytes_max {
        return Err(io::Error::other(format!("the manifests are larger than {} MiB", DIRECTORY_BYTES_MAX >> 20)));
    }
    Ok(content)
}

/// Returns the items of a list, or else the document. The items of a typed list need not state their kind.
fn without_list(document: Value) -> Vec<Value> {
    let (Some(kind), Some(items)) = (document.kind().strip_suffix("List"), document["items"].as_array()) else {
        return vec![document];
    };

    let mut items = items.clone();
    for item in items.iter_mut().filter(|item| item.is_object() && item.kind().is_empty()) {
        item["apiVersion"] = document.api_version().into();
        item["kind"] = kind.into();
    }
    items
}

fn decode(document: &Value, kinds: &[&str], version: KubeVersion) -> Result<Value, String> {
    let gvk = Gvk::new(GROUP, "v1", document.kind());
    if document.gvk().as_ref() != Some(&gvk) || !kinds.contains(&document.kind()) {
        let expected = kinds.join(" or ");
        return Err(format!("expected {expected} of {GROUP}/v1, not {:?} of {:?}", gvk.kind, document.api_version()));
    }

    let schemas = builtin_of(version);
    let decoded = decode_value(document, Limits::default(), schemas, schemas.kind(&gvk));
    let decoded = decoded.map_err(|error| error.to_string())?;
    if let Some(error) = decoded.strict_error() {
        return Err(error);
    }

    let mut object = decoded.value;
    let strategy = strategy_in(&gvk, version);
    strategy.default(&mut object);
    let mut errors = strategy.validate_create(&object);
    errors.extend(expression_errors(version, &gvk.kind, &object));
    if !errors.is_empty() {
        return Err(Status::invalid(&gvk, object.name(), &errors).message);
    }

    let name = object.name();
    if !name.ends_with(SUFFIX) {
        return Err(format!("{name:?} must have a name ending with {SUFFIX:?}"));
    }
    match api_dependency(&object) {
        Some(field) => Err(format!("{name:?}: {field} is not supported for static manifests")),
        None => Ok(object),
    }
}

/// Returns a field that refers to an object of the API, whose owner could then undo the manifest.
fn api_dependency(object: &Value) -> Option<&'static str> {
    let mut hooks = object["webhooks"].as_array().into_iter().flatten();
    let fields = [
        ("spec.paramKind", object["spec"]["paramKind"].is_object()),
        ("spec.paramRef", object["spec"]["paramRef"].is_object()),
        ("clientConfig.service", hooks.any(|hook| hook["clientConfig"]["service"].is_object())),
    ];
    fields.into_iter().find_map(|(field, is_set)| is_set.then_some(field))
}

#[cfg(test)]
mod tests {
    use super::*;

    const KINDS: [&str; 3] =
        ["ValidatingAdmissionPolicy", "ValidatingAdmissionPolicyBinding", "ValidatingWebhookConfiguration"];
    const VALID: &str = "
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicyBindingList, items: [
  {metadata: {name: z.static.k8s.io}, spec: {policyName: 'p.static.k8s.io', validationActions: [Deny]}}]}
---
---
{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingAdmissionPolicy, metadata: {name: p.static.k8s.io},
  spec: {validations: [{expression: 'false'}],
    matchConstraints: {resourceRules: [{operations: ['*'], apiGroups: [''], apiVersions: [v1], resources: [pods]}]}}}
---
{apiVersion: v1, kind: List, items: [{apiVersion: admissionregistration.k8s.io/v1, kind: ValidatingWebhookConfiguration,
  metadata: {name: w.static.k8s.io}, webhooks: [{name: a.example.com, sideEffects: None, admissionReviewVersions: [v1],
    clientConfig: {url: 'https://localhost'}}]}]}
";

    fn parsed(text: &str) -> Result<Vec<Value>, String> {
        parse(&[("a.yaml".into(), text.into())], &KINDS, KubeVersion::NEWEST).map_err(|error| error.to_string())
    }

    #[test]
    fn reads_documents_and_lists_with_defaults() {
        let objects = parsed(VALID).expect("valid");
        assert_eq!(objects.iter().map(|object| &object.name()[..1]).collect::<String>(), "pwz");
        assert_eq!(objects[0]["spec"]["failurePolicy"], "Fail");
        assert_eq!(parsed("# Nothing yet.\n"), Ok(Vec::new()));
    }

    #[test]
    fn rejects_a_directory_with_any_fault() {
        for (from, to, expected) in [
            ("name: w.static.k8s.io", "name: w", "must have a name ending with"),
            ("'p.static.k8s.io'", "q.static.k8s.io", "references policy \"q.static.k8s.io\""),
            ("'false'", "'('", "compilation failed"),
            ("sideEffects: None", "sideEffects: None, colour: red", "unknown field"),
            ("sideEffects: None", "sideEffects: Many", "sideEffects: Unsupported value"),
            ("url: 'https://localhost'", "service: {namespace: a, name: b}", "clientConfig.service is not supported"),
            ("{validations", "{paramKind: {apiVersion: v1, kind: Pod}, validations", "spec.paramKind is not supported"),
            ("ValidatingWebhook", "MutatingWebhook", "not \"MutatingWebhookConfiguration\""),
            ("---\n---", "---\n7\n---", "expected ValidatingAdmissionPolicy or"),
            ("---\n---", &format!("---{VALID}---"), "duplicate name"),
        ] {
            let error = parsed(&VALID.replace(from, to)).err().unwrap_or_default();
            assert!(error.contains("a.yaml: ") && error.contains(expected), "{to}: {error}");
        }
    }
}
