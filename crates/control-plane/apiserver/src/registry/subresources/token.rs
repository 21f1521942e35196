//! The `token` subresource of ServiceAccounts. Source: `pkg/registry/core/serviceaccount/storage/token.go`.

use bytes::Bytes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gvk, Gvr, Status, Value};
use coracle_api_rules::subresource::{default_token_request, validate_token_request};
use coracle_json::json;
use coracle_pki::{KubernetesClaims, ObjectRef, TokenRef};
use http::StatusCode;
use jiff::SignedDuration;

use crate::admission::{Attempt, Operation};
use crate::registry::{Ctx, admit, create};
use crate::request::negotiate::content_type;
use crate::request::options::WriteOptions;
use crate::request::{Reply, reply};
use crate::storage::resources::{Target, object_key};
use crate::storage::{self, objects};
use crate::time;

/// Kubelets request 3607 s and get a one-year token that counts as stale after that time.
/// Source: `WarnOnlyBoundTokenExpirationPeriod`.
const WARN_ONLY_SECONDS: i64 = 3607;
const EXTENDED_SECONDS: i64 = 365 * 24 * 3600;
const DEFAULT_SECONDS: i64 = 3600;

pub(super) async fn handle(ctx: &Ctx, target: &Target, body: Bytes) -> Result<Reply, Status> {
    let options = WriteOptions::read(ctx)?;
    let gvk = Gvk::new("authentication.k8s.io", "v1", "TokenRequest");
    let mut request = objects::decode(
        ctx,
        ctx.registry.storage.version(),
        content_type(&ctx.headers),
        &body,
        &gvk,
        None,
        options.validation,
    )?;
    create::check_namespace(target, &mut request)?;
    default_token_request(&mut request);
    let attempt = Attempt {
        ctx,
        chain: &ctx.registry.admission,
        target,
        operation: Operation::Create,
        subresource: "token",
        name: &target.name,
        generate_name: "",
        old: None,
        dry_run: options.dry_run,
    };
    // Admission sees the request before any fields are filled in.
    admit::mutate(ctx, &attempt, &mut request).await?;
    let item = object_key(&target.namespace, &target.name);
    let entry = storage::load(&ctx.registry.storage, &target.resource, &item).await?;
    let entry = entry.ok_or_else(|| Status::not_found(target.resource.gvr(), &target.name))?;
    let account = storage::object(&target.resource, &entry)?;
    let now = time::now();
    complete(ctx, target, &account, &mut request)?;
    request.set_meta("creationTimestamp", time::rfc3339(now));
    let errors = validate_token_request(&request);
    if !errors.is_empty() {
        return Err(Status::invalid(&gvk, "", &errors));
    }
    admit::validate(&attempt, &request).await?;
    let claims = claims(ctx, target, &account, &request)?;
    let seconds = cap_expiration(ctx, &mut request);
    let token = token(ctx, claims, &request, seconds, now);
    let signed = match &ctx.registry.config.tokens.signer {
        Some(signer) => Box::pin(signer.sign(&token)).await,
        None => ctx.registry.config.token_keys.sign(&token).map_err(|error| error.to_string()),
    };
    let signed = signed.map_err(|error| Status::internal(format!("failed to generate token: {error}")))?;
    ctx.annotate("authentication.kubernetes.io/issued-credential-id", &format!("JTI={}", token.jti));
    let expires = now.checked_add(SignedDuration::from_secs(seconds)).map_err(Status::internal)?;
    if ctx.audit.logs_responses() {
        // Keep the token out of the audit log.
        request["status"] = json!({"expirationTimestamp": time::rfc3339(expires)});
        ctx.audit.response(request.to_string().as_bytes());
    }
    request["status"] = json!({"token": signed, "expirationTimestamp": time::rfc3339(expires)});
    reply::encoded(StatusCode::CREATED, &ctx.accept()?, request.to_string().into())
}

/// Fills in the name, namespace, UID and audiences. Values that the request sets must match the account.
fn complete(ctx: &Ctx, target: &Target, account: &Value, request: &mut Value) -> Result<(), Status> {
    let gvk = Gvk::new("authentication.k8s.io", "v1", "TokenRequest");
    let fields = [
        ("name", target.name.as_str(), "must match the service account name if specified"),
        ("namespace", target.namespace.as_str(), "must match the service account namespace if specified"),
    ];
    for (field, expected, message) in fields {
        let sent = request.meta_str(field);
        if !sent.is_empty() && sent != expected {
            let error = FieldError::invalid(&FieldPath::new("metadata").child(field), sent, message);
            return Err(Status::invalid(&gvk, &target.name, &[error]));
        }
        request.set_meta(field, expected);
    }
    let sent = request.uid();
    let uid = account.uid();
    if !sent.is_empty() && sent != uid {
        let message =
            format!("the UID in the token request ({sent}) does not match the UID of the service account ({uid})");
        return Err(Status::conflict(&Gvr::new("authentication.k8s.io", "v1", "TokenRequest"), &target.name, &message));
    }
    request.set_meta("uid", uid);
    if request["spec"]["audiences"].as_array().is_none_or(Vec::is_empty) {
        request["spec"]["audiences"] = json!(ctx.registry.config.audiences());
    }
    Ok(())
}

/// Caps the requested lifetime at the configured maximum and returns it in seconds.
fn cap_expiration(ctx: &Ctx, request: &mut Value) -> i64 {
    let seconds = request.at(&["spec", "expirationSeconds"]).and_then(Value::as_i64).unwrap_or(DEFAULT_SECONDS);
    let max = ctx.registry.config.tokens.expiration_max.and_then(|max| i64::try_from(max.as_secs()).ok());
    let max = max.unwrap_or(i64::MAX).min(signable_seconds(ctx));
    if seconds <= max {
        return seconds;
    }
    ctx.warn(format!("requested expiration of {seconds} seconds shortened to {max} seconds"));
    request["spec"]["expirationSeconds"] = max.into();
    max
}

fn signable_seconds(ctx: &Ctx) -> i64 {
    ctx.registry.config.tokens.signer.as_ref().map_or(i64::MAX, |signer| signer.expiration_seconds_max())
}

fn token<'a>(
    ctx: &'a Ctx,
    claims: KubernetesClaims,
    request: &Value,
    seconds: i64,
    now: jiff::Timestamp,
) -> TokenRef<'a> {
    let config = &ctx.registry.config;
    let list = request.at(&["spec", "audiences"]).and_then(Value::as_array).into_iter().flatten();
    let audiences: Vec<String> = list.filter_map(Value::as_str).map(str::to_owned).collect();
    let api_audiences = config.audiences();
    let for_us = audiences.iter().all(|audience| api_audiences.contains(&audience.as_str()));
    let extend = config.tokens.extend_expiration && seconds == WARN_ONLY_SECONDS && claims.pod.is_some() && for_us;
    TokenRef {
        issuer: config.issuer(),
        audiences,
        claims: KubernetesClaims { warnafter: extend.then(|| now.as_second() + seconds), ..claims },
        jti: time::uid(),
        now,
        valid_for_seconds: if extend { EXTENDED_SECONDS.min(signable_seconds(ctx)) } else { seconds },
    }
}

/// Builds the private claims, checking that the bound object exists.
fn claims(ctx: &Ctx, target: &Target, account: &Value, request: &Value) -> Result<KubernetesClaims, Status> {
    let mut claims = KubernetesClaims {
        namespace: target.namespace.clone(),
        serviceaccount: ObjectRef { name: target.name.clone(), uid: account.uid().to_owned() },
        ..KubernetesClaims::default()
    };
    let Some(bound) = request.at(&["spec", "boundObjectRef"]).filter(|bound| bound.is_object()) else {
        return Ok(claims);
    };
    let kind = bound.kind();
    let name = bound.str_at(&["name"]);
    let (group, version) = bound.api_version().split_once('/').unwrap_or(("", bound.api_version()));
    let plural = match (group, kind) {
        ("", "Pod") => "pods",
        ("", "Secret") => "secrets",
        ("", "Node") => "nodes",
        _ => {
            let message = format!("cannot bind token to object of type {group}/{version}, Kind={kind}");
            return Err(Status::bad_request(message));
        }
    };
    let gvr = Gvr::new("", "v1", plural);
    let namespace = if plural == "nodes" { "" } else { &target.namespace };
    let resource = ctx.registry.storage.resources().find("", "v1", plural).ok_or_else(Status::no_such_path)?;
    let found = ctx.registry.store.local_get(&storage::key(&resource, &object_key(namespace, name)));
    let found = found.ok_or_else(|| Status::not_found(&gvr, name))?;
    let object = storage::object(&resource, &found)?;
    let uid = bound.str_at(&["uid"]);
    if !uid.is_empty() && uid != object.uid() {
        let message = format!(
            "the UID in the bound object reference ({uid}) does not match the UID in record. The object might have been deleted and then recreated"
        );
        return Err(Status::conflict(&Gvr::new("", "v1", kind), name, &message));
    }
    let reference = ObjectRef { name: name.to_owned(), uid: object.uid().to_owned() };
    match kind {
        "Pod" => {
            if object.str_at(&["spec", "serviceAccountName"]) != target.name {
                let pod_account = object.str_at(&["spec", "serviceAccountName"]);
                return Err(Status::bad_request(format!(
                    "cannot bind token for serviceaccount {:?} to pod running with different serviceaccount name.",
                    target.name
                )))
                .inspect_err(|_| {
                    tracing::debug!(pod_account, "rejected a token request for a pod of another service account")
                });
            }
            claims.pod = Some(reference);
            claims.node = node_of(ctx, object.str_at(&["spec", "nodeName"]));
        }
        "Secret" => claims.secret = Some(reference),
        _ => claims.node = Some(reference),
    }
    Ok(claims)
}

fn node_of(ctx: &Ctx, name: &str) -> Option<ObjectRef> {
    if name.is_empty() {
        return None;
    }
    let entry = ctx.registry.store.local_get(&coracle_store::Key::new("nodes", name));
    let uid = entry.and_then(|entry| storage::parse(&entry.value).ok()).map(|node| node.uid().to_owned());
    Some(ObjectRef { name: name.to_owned(), uid: uid.unwrap_or_default() })
}
