//! Admission for CertificateSigningRequests: records the requester and authorizes approval and signing.
//! Source: `plugin/pkg/admission/certificates`, `pkg/registry/certificates/certificates/strategy.go`.

use coracle_api_access::Attributes;
use coracle_api_access::admission::{Lookup, Plugin};
use coracle_api_access::node::node_name;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Status, Value};
use coracle_json::json;

use super::{Attempt, Operation, View, is_on};
use crate::request::RequestCtx;
use crate::storage::resources::Resource;

const GROUP: &str = "certificates.k8s.io";
const CLIENT_SIGNER: &str = "kubernetes.io/kube-apiserver-client";
/// Signers of kubelet certificates.
const NODE_SIGNERS: [&str; 2] = ["kubernetes.io/kubelet-serving", "kubernetes.io/kube-apiserver-client-kubelet"];

pub(super) fn mutate(attempt: &Attempt<'_>, object: &mut Value) -> Result<(), Status> {
    if attempt.operation == Operation::Update && attempt.target.resource.is(GROUP, "certificatesigningrequests") {
        stamp_conditions(object, attempt.old);
    }
    if attempt.operation != Operation::Create
        || !attempt.is(GROUP, "certificatesigningrequests")
        || !object["spec"].is_object()
    {
        return Ok(());
    }
    check_node_csr(attempt, object)
}

/// Records the requester in a CSR's spec. Runs after admission: approvers rely on this identity, so no client, policy
/// or webhook may set it.
/// Source: `csrStrategy.PrepareForCreate`.
pub(crate) fn set_csr_requester(ctx: &RequestCtx, resource: &Resource, object: &mut Value) {
    if !resource.is(GROUP, "certificatesigningrequests") {
        return;
    }
    let Some(spec) = object.get_mut("spec").and_then(Value::as_object_mut) else { return };
    let user = &ctx.user;
    spec.retain(|field, _| !matches!(field.as_str(), "uid" | "extra"));
    spec.insert("username".to_owned(), user.username.as_str().into());
    spec.insert("groups".to_owned(), json!(user.groups));
    if !user.uid.is_empty() {
        spec.insert("uid".to_owned(), user.uid.as_str().into());
    }
    if !user.extra.is_empty() {
        spec.insert("extra".to_owned(), json!(user.extra));
    }
}

/// Fills in condition timestamps that the client omitted. Source: `populateConditionTimestamps`.
fn stamp_conditions(object: &mut Value, old: Option<&Value>) {
    let list = |object: &Value| object.at(&["status", "conditions"]).and_then(Value::as_array).cloned();
    let before = old.and_then(list).unwrap_or_default();
    let conditions = object.get_mut("status").and_then(|status| status.get_mut("conditions"));
    let Some(conditions) = conditions.and_then(Value::as_array_mut) else { return };
    for condition in conditions.iter_mut().filter(|condition| !before.iter().any(|old| *old == **condition)) {
        let same = |old: &&Value| ["type", "status"].iter().all(|field| old.get(field) == condition.get(field));
        let since = before.iter().find(same).and_then(|old| old.get("lastTransitionTime")).cloned();
        let now = Value::from(crate::time::now_text());
        let times = [("lastUpdateTime", now.clone()), ("lastTransitionTime", since.unwrap_or(now))];
        for (field, time) in times {
            if condition.get(field).is_none_or(Value::is_null) {
                condition[field] = time;
            }
        }
    }
}

/// A node may request certificates only for its own name. Source: `noderestriction.admitCSR`.
fn check_node_csr(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let node = node_name(&attempt.ctx.user).filter(|_| is_on(attempt, Plugin::NodeRestriction));
    let Some(node) = node else { return Ok(()) };
    if !NODE_SIGNERS.contains(&object.str_at(&["spec", "signerName"])) {
        return Ok(());
    }
    let pem = decode_request(object.str_at(&["spec", "request"]));
    let info = pem.and_then(|pem| coracle_pki::request_info(&pem).ok());
    let info =
        info.ok_or_else(|| attempt.forbidden("unable to parse csr: PEM block type must be CERTIFICATE REQUEST"))?;
    if info.common_name == format!("system:node:{node}") {
        return Ok(());
    }
    Err(attempt.forbidden(&format!("can only create a node CSR with CN=system:node:{node}")))
}

pub(super) fn validate(attempt: &Attempt<'_>, object: &Value) -> Result<(), Status> {
    let resource = &attempt.target.resource;
    if !resource.is(GROUP, "certificatesigningrequests") {
        return Ok(());
    }
    let updates = |subresource: &str| attempt.operation == Operation::Update && attempt.subresource == subresource;
    if updates("approval") && is_on(attempt, Plugin::CertificateApproval) {
        return authorize_signer(attempt, "approve", "approve requests with");
    }
    if updates("status") && is_on(attempt, Plugin::CertificateSigning) {
        let signed = |object: &Value| ["certificate", "conditions"].map(|field| object.at(&["status", field]).cloned());
        if attempt.old.map(signed) != Some(signed(object)) {
            return authorize_signer(attempt, "sign", "sign requests with");
        }
    }
    if let Some(error) = request_error(attempt, object) {
        return Err(Status::invalid(attempt.target.resource.gvk(), attempt.name, &[error]));
    }
    let is_client_csr =
        attempt.operation == Operation::Create && object.str_at(&["spec", "signerName"]) == CLIENT_SIGNER;
    if is_client_csr && is_on(attempt, Plugin::CertificateSubjectRestriction) {
        let pem = decode_request(object.str_at(&["spec", "request"]));
        let info = pem.and_then(|pem| coracle_pki::request_info(&pem).ok());
        let info = info.ok_or_else(|| attempt.forbidden("failed to parse CSR"))?;
        if info.organizations.iter().any(|group| group == "system:masters") {
            return Err(
                attempt.forbidden(&format!("use of {CLIENT_SIGNER} signer with system:masters group is not allowed"))
            );
        }
    }
    Ok(())
}

/// Verifies the request's signature: signers assume that the requester holds the private key.
pub(super) fn request_error(attempt: &Attempt<'_>, object: &Value) -> Option<FieldError> {
    if attempt.operation != Operation::Create || !attempt.is(GROUP, "certificatesigningrequests") {
        return None;
    }

    let text = object.str_at(&["spec", "request"]);
    let error = coracle_pki::check_request(&decode_request(text).unwrap_or_default()).err()?;
    Some(FieldError::invalid(&FieldPath::new("spec").child("request"), text, error.to_string()))
}

/// Requires `verb` on the signer of the stored request.
fn authorize_signer(attempt: &Attempt<'_>, verb: &str, action: &str) -> Result<(), Status> {
    let signer = attempt.old.map_or("", |old| old.str_at(&["spec", "signerName"]));
    if may_use_signer(attempt, verb, signer) {
        return Ok(());
    }
    Err(attempt.forbidden(&format!("user not permitted to {action} signerName {signer:?}")))
}

/// Returns whether the user has `verb` on a signer, or on all signers of its domain.
pub(super) fn may_use_signer(attempt: &Attempt<'_>, verb: &str, signer: &str) -> bool {
    let domain = format!("{}/*", signer.split('/').next().unwrap_or_default());
    let attributes = Attributes::resource(&attempt.ctx.user, verb, GROUP, "signers");
    [signer, &domain].into_iter().any(|name| View(attempt.chain).allows(&Attributes { name, ..attributes }))
}

pub(super) fn decode_request(text: &str) -> Option<String> {
    use base64::Engine;
    let bytes = base64::engine::general_purpose::STANDARD.decode(text).ok()?;
    String::from_utf8(bytes).ok()
}
