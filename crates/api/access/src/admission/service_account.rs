//! ServiceAccount: sets a pod's service account and mounts its token. Source: `plugin/pkg/admission/serviceaccount`.

use std::collections::HashSet;
use std::sync::Arc;

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_json::json;

use super::{Lookup, MIRROR_POD, Operation, Request, list, push, set};
use crate::node::references;

const DEFAULT: &str = "default";
const MOUNT_PATH: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
const VOLUME_PREFIX: &str = "kube-api-access-";
/// The kubelet refreshes tokens with this lifetime hourly, but they stay valid for a year for clients that never reload
/// them. Source: `WarnOnlyBoundTokenExpirationSeconds`.
const EXPIRATION_SECONDS: i64 = 60 * 60 + 7;
const ENFORCE_SECRETS: &str = "kubernetes.io/enforce-mountable-secrets";

fn account(request: &Request<'_>, name: &str, lookup: &dyn Lookup) -> Result<Arc<Value>, Status> {
    let namespace = request.namespace;
    lookup.find("", "serviceaccounts", namespace, name).ok_or_else(|| {
        request.forbidden(&format!(
            "error looking up service account {namespace}/{name}: serviceaccount {name:?} not found"
        ))
    })
}

pub(super) fn mutate(request: &Request<'_>, pod: &mut Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let has_spec = pod.get("spec").is_some_and(Value::is_object);
    if !request.is_create("", "pods") || pod.annotation(MIRROR_POD).is_some() || !has_spec {
        return Ok(());
    }
    // `serviceAccount` is the deprecated name of the field; conversion keeps the two equal.
    let specified = ["serviceAccountName", "serviceAccount"].map(|field| pod.str_at(&["spec", field]).to_owned());
    let name = specified.into_iter().find(|name| !name.is_empty()).unwrap_or_else(|| DEFAULT.to_owned());
    let account = account(request, &name, lookup)?;
    if let Some(spec) = pod.get_mut("spec") {
        set(spec, "serviceAccountName", name.as_str());
        set(spec, "serviceAccount", name.as_str());
    }
    if should_automount(pod, &account) {
        mount(pod, lookup);
    }
    let secrets: Vec<Value> =
        list(&account, &["imagePullSecrets"]).map(|secret| json!({"name": secret.str_at(&["name"])})).collect();
    let has_pull_secrets = list(pod, &["spec", "imagePullSecrets"]).next().is_some();
    if let Some(spec) = pod.get_mut("spec").filter(|_| !has_pull_secrets && !secrets.is_empty()) {
        set(spec, "imagePullSecrets", secrets);
    }
    Ok(())
}

fn should_automount(pod: &Value, account: &Value) -> bool {
    let from_pod = pod.at(&["spec", "automountServiceAccountToken"]).and_then(Value::as_bool);
    from_pod.or_else(|| account.get("automountServiceAccountToken").and_then(Value::as_bool)).unwrap_or(true)
}

fn mount(pod: &mut Value, lookup: &dyn Lookup) {
    let is_token = |volume: &&Value| volume.str_at(&["name"]).starts_with(VOLUME_PREFIX);
    let existing = list(pod, &["spec", "volumes"]).find(is_token).map(|volume| volume.str_at(&["name"]).to_owned());
    let name = existing.clone().unwrap_or_else(|| format!("{VOLUME_PREFIX}{}", lookup.random_suffix()));
    let Some(spec) = pod.get_mut("spec") else { return };
    let mut used = false;
    for kind in ["initContainers", "containers"] {
        for container in spec.get_mut(kind).and_then(Value::as_array_mut).into_iter().flatten() {
            if list(container, &["volumeMounts"]).any(|mount| mount.str_at(&["mountPath"]) == MOUNT_PATH) {
                continue;
            }
            // Validation comes later, so the name of an existing volume can have any length.
            coracle_budget::produce(name.len());
            push(container, "volumeMounts", json!({"name": name, "readOnly": true, "mountPath": MOUNT_PATH}));
            used = true;
        }
    }
    if used && existing.is_none() {
        push(spec, "volumes", volume(&name));
    }
}

fn volume(name: &str) -> Value {
    json!({"name": name, "projected": {"defaultMode": 420, "sources": [
        {"serviceAccountToken": {"expirationSeconds": EXPIRATION_SECONDS, "path": "token"}},
        {"configMap": {"name": "kube-root-ca.crt", "items": [{"key": "ca.crt", "path": "ca.crt"}]}},
        {"downwardAPI": {"items": [{"path": "namespace", "fieldRef": {"apiVersion": "v1", "fieldPath": "metadata.namespace"}}]}},
    ]}})
}

pub(super) fn validate(request: &Request<'_>, pod: &Value, lookup: &dyn Lookup) -> Result<(), Status> {
    let ephemeral = request.is_or_subresource_of("", "pods")
        && request.subresource == "ephemeralcontainers"
        && request.operation == Operation::Update;
    if !request.is_create("", "pods") && !ephemeral {
        return Ok(());
    }
    let name = pod.str_at(&["spec", "serviceAccountName"]);
    if !ephemeral && pod.annotation(MIRROR_POD).is_some() {
        return mirror(request, pod, name);
    }
    if name.is_empty() {
        let reason = format!("no service account specified for pod {}/{}", request.namespace, pod.name());
        return Err(request.forbidden(&reason));
    }
    let account = account(request, name, lookup)?;
    let enforced = account.annotation(ENFORCE_SECRETS);
    if !enforced.is_some_and(|text| matches!(text, "1" | "t" | "T" | "TRUE" | "true" | "True")) {
        return Ok(());
    }
    match forbidden_secret(pod, &account, ephemeral) {
        Some(reason) => Err(request.forbidden(&reason)),
        None => Ok(()),
    }
}

fn mirror(request: &Request<'_>, pod: &Value, account: &str) -> Result<(), Status> {
    if !account.is_empty() {
        return Err(request.forbidden("a mirror pod may not reference service accounts"));
    }
    if references(pod).iter().any(|(resource, _)| *resource == "secrets") {
        return Err(request.forbidden("a mirror pod may not reference secrets"));
    }
    let mut sources = list(pod, &["spec", "volumes"]).flat_map(|volume| list(volume, &["projected", "sources"]));
    if sources.any(|source| source.get("serviceAccountToken").is_some()) {
        return Err(request.forbidden("a mirror pod may not use ServiceAccountToken volume projections"));
    }
    Ok(())
}

/// Returns an error message for the first Secret that the service account does not list. Source:
/// `limitSecretReferences`.
fn forbidden_secret(pod: &Value, account: &Value, ephemeral: bool) -> Option<String> {
    let names_in = |field| list(account, &[field]).map(|item| item.str_at(&["name"])).collect::<HashSet<_>>();
    let mountable = names_in("secrets");
    let pullable = names_in("imagePullSecrets");
    let account_name = account.name();
    let is_forbidden = |name: &str| !name.is_empty() && !mountable.contains(name);
    let suffix = |name: &str| {
        format!(
            "secret.secretName=\"{name}\" is not allowed because service account {account_name} does not reference that secret"
        )
    };
    let kinds: &[(&str, &str)] = if ephemeral {
        &[("ephemeralContainers", "ephemeral container")]
    } else {
        let mut volumes = list(pod, &["spec", "volumes"]).map(|volume| volume.str_at(&["secret", "secretName"]));
        if let Some(name) = volumes.find(|name| is_forbidden(name)) {
            return Some(format!("volume with {}", suffix(name)));
        }
        &[("initContainers", "init container"), ("containers", "container")]
    };
    for (field, label) in kinds {
        for container in list(pod, &["spec", field]) {
            let prefix = format!("{label} {}", container.str_at(&["name"]));
            for variable in list(container, &["env"]) {
                let name = variable.str_at(&["valueFrom", "secretKeyRef", "name"]);
                if is_forbidden(name) {
                    let variable = variable.str_at(&["name"]);
                    return Some(format!("{prefix} with envVar {variable} referencing {}", suffix(name)));
                }
            }
            let mut sources = list(container, &["envFrom"]).map(|source| source.str_at(&["secretRef", "name"]));
            if let Some(name) = sources.find(|name| is_forbidden(name)) {
                return Some(format!("{prefix} with envFrom referencing {}", suffix(name)));
            }
        }
    }
    let pulls = list(pod, &["spec", "imagePullSecrets"]).filter(|_| !ephemeral).enumerate();
    pulls.map(|(index, secret)| (index, secret.str_at(&["name"]))).find(|(_, name)| !pullable.contains(*name)).map(
        |(index, name)| {
            format!("imagePullSecrets[{index}].name=\"{name}\" is not allowed because service account {account_name} does not reference that imagePullSecret")
        },
    )
}
