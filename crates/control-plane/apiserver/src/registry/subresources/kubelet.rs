//! The `log`, `exec`, `attach` and `portforward` subresources, which are proxied to the pod's kubelet.
//! Source: `pkg/registry/core/pod/rest`, `pkg/registry/core/pod/strategy.go` (`streamLocation`, `LogLocation`).

use coracle_api_access::Attributes;
use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{FieldError, FieldPath, Gvk, Gvr, Status, StatusDetails, Value, reason};
use coracle_client::Body;
use coracle_streams::Translation;
use coracle_streams::remote::RemoteOptions;
use coracle_well_known::ports;
use http::{HeaderValue, Request, StatusCode, header};
use http_body_util::BodyExt;

use super::{connect, tunnel};
use crate::authz::Verdict;
use crate::config::NodeTarget;
use crate::registry::Ctx;
use crate::request::query::encode;
use crate::request::{Reply, attributes, reply};
use crate::storage;
use crate::storage::resources::{Target, object_key};

/// The query parameters that are forwarded. `STREAMS` also gives their names in the kubelet API.
const LOG: [&str; 8] =
    ["follow", "previous", "timestamps", "sinceSeconds", "sinceTime", "limitBytes", "tailLines", "stream"];
const STREAMS: [(&str, &str); 4] = [("stdin", "input"), ("stdout", "output"), ("stderr", "error"), ("tty", "tty")];
/// Limit on how much of a kubelet's error response is read. Source: `maxReadLength`.
const ERROR_BODY_BYTES_MAX: usize = 50_000;

fn stored_node(ctx: &Ctx, name: &str) -> Result<Value, Status> {
    let entry = ctx.registry.store.local_get(&coracle_store::Key::new("nodes", name));
    let entry = entry.ok_or_else(|| Status::not_found(&Gvr::new("", "v1", "nodes"), name))?;
    storage::parse(&entry.value)
}

/// Returns the protocol translation for a kubelet that does not declare WebSocket support. Source: KEP-4006.
fn translation(subresource: &str, node: &Value, options: &Value) -> Option<Translation> {
    let mut features = node.at(&["status", "declaredFeatures"]).and_then(Value::as_array).into_iter().flatten();
    if features.any(|feature| feature.as_str() == Some("ExtendWebSocketsToKubelet")) {
        return None;
    }
    let [stdin, stdout, stderr, tty] = STREAMS.map(|(name, _)| options.get(name) == Some(&Value::Bool(true)));
    match subresource {
        "exec" | "attach" => Some(Translation::Remote(RemoteOptions { stdin, stdout, stderr, tty })),
        "portforward" => Some(Translation::PortForward),
        _ => None,
    }
}

/// Returns the addresses and port of a node's kubelet.
pub(super) fn node_target(ctx: &Ctx, name: &str) -> Result<NodeTarget, Status> {
    Ok(target_of(&stored_node(ctx, name)?))
}

fn target_of(node: &Value) -> NodeTarget {
    let list = node.at(&["status", "addresses"]).and_then(Value::as_array);
    let mut addresses: Vec<(bool, std::net::IpAddr)> = list
        .into_iter()
        .flatten()
        .filter_map(|address| {
            Some((address.str_at(&["type"]) != "InternalIP", address.str_at(&["address"]).parse().ok()?))
        })
        .collect();
    addresses.sort_by_key(|(other, _)| *other);
    let port = node.at(&["status", "daemonEndpoints", "kubeletEndpoint", "Port"]).and_then(Value::as_u64);
    NodeTarget {
        name: node.name().to_owned(),
        addresses: addresses.into_iter().map(|(_, address)| address).collect(),
        kubelet_port: port
            .and_then(|port| u16::try_from(port).ok())
            .filter(|port| *port != 0)
            .unwrap_or(ports::KUBELET),
        insecure_skip_tls_verify: false,
    }
}

fn containers(pod: &Value) -> Vec<&str> {
    let list = |field: &str| pod.at(&["spec", field]).and_then(Value::as_array).into_iter().flatten();
    let all = list("containers").chain(list("initContainers")).chain(list("ephemeralContainers"));
    all.map(|container| container.str_at(&["name"])).collect()
}

/// Returns the requested container, or else the only or the default one.
fn container<'a>(requested: &'a str, pod: &'a Value) -> Result<&'a str, Status> {
    let all = containers(pod);
    let name = pod.name();
    if !requested.is_empty() {
        return if all.contains(&requested) {
            Ok(requested)
        } else {
            Err(Status::bad_request(format!("container {requested} is not valid for pod {name}")))
        };
    }
    let regular = pod.at(&["spec", "containers"]).and_then(Value::as_array).map(Vec::as_slice).unwrap_or_default();
    if let [one] = regular {
        return Ok(one.str_at(&["name"]));
    }
    let default = pod.annotations().and_then(|all| all.get("kubectl.kubernetes.io/default-container"));
    if let Some(default) = default.and_then(Value::as_str).filter(|default| all.contains(default)) {
        return Ok(default);
    }
    let names = |field: &str| {
        let list = pod.at(&["spec", field]).and_then(Value::as_array).into_iter().flatten();
        list.map(|container| container.str_at(&["name"])).collect::<Vec<_>>().join(" ")
    };
    let init = names("initContainers");
    let mut text =
        format!("a container name must be specified for pod {name}, choose one of: [{}]", names("containers"));
    if !init.is_empty() {
        text.push_str(&format!(" or one of the init containers: [{init}]"));
    }
    Err(Status::bad_request(text))
}

/// Builds the kubelet URL path and query. `options` are unused for logs.
fn path(ctx: &Ctx, target: &Target, pod: &Value, options: &Value) -> Result<String, Status> {
    let namespace = &target.namespace;
    let name = &target.name;
    let mut parameters: Vec<(String, String)> = Vec::new();
    let kind = ctx.info.subresource.as_str();
    let list = |field: &str| options.get(field).and_then(Value::as_array).into_iter().flatten();
    let base = match kind {
        "log" => {
            for key in LOG {
                parameters.extend(ctx.query.all(key).map(|value| (key.to_owned(), value.to_owned())));
            }
            format!("/containerLogs/{namespace}/{name}/{}", encode(container(ctx.query.get("container"), pod)?))
        }
        "portforward" => {
            parameters.extend(list("ports").map(|port| ("port".to_owned(), port.to_string())));
            format!("/portForward/{namespace}/{name}")
        }
        _ => {
            for (sent, kubelet_name) in STREAMS {
                if options.get(sent) == Some(&Value::Bool(true)) {
                    parameters.push((kubelet_name.to_owned(), "1".to_owned()));
                }
            }
            let arguments = list("command").filter_map(Value::as_str);
            parameters.extend(arguments.map(|argument| ("command".to_owned(), argument.to_owned())));
            format!("/{kind}/{namespace}/{name}/{}", encode(container(options.str_at(&["container"]), pod)?))
        }
    };
    let query: Vec<String> =
        parameters.iter().map(|(key, value)| format!("{}={}", encode(key), encode(value))).collect();
    Ok(if query.is_empty() { base } else { format!("{base}?{}", query.join("&")) })
}

/// Source: `ValidatePodLogOptions`.
fn check_log_options(ctx: &Ctx, name: &str) -> Result<(), Status> {
    let mut errors = Vec::new();
    for (field, min, detail) in [
        ("tailLines", 0, "must be greater than or equal to 0"),
        ("limitBytes", 1, "must be greater than 0"),
        ("sinceSeconds", 1, "must be greater than 0"),
    ] {
        match ctx.query.get(field) {
            "" => {}
            text => match text.parse::<i64>() {
                Ok(number) if number < min => {
                    errors.push(FieldError::invalid(&FieldPath::new(field), number, detail));
                }
                Ok(_) => {}
                Err(_) => {
                    return Err(Status::bad_request(format!("invalid value of {field}: {text:?} is not a number")));
                }
            },
        }
    }
    if ctx.query.has("sinceSeconds") && ctx.query.has("sinceTime") {
        let detail = "at most one of `sinceTime` or `sinceSeconds` may be specified";
        errors.push(FieldError::forbidden(&FieldPath::new(""), detail));
    }
    match ctx.query.get("stream") {
        "" | "All" => {}
        "Stdout" | "Stderr" if ctx.query.has("tailLines") => {
            let detail = "`tailLines` and specific `stream` are mutually exclusive for now";
            errors.push(FieldError::forbidden(&FieldPath::new(""), detail));
        }
        "Stdout" | "Stderr" => {}
        other => {
            let supported = ["All", "Stderr", "Stdout"];
            errors.push(FieldError::not_supported(&FieldPath::new("stream"), other, &supported));
        }
    }
    let kind = Gvk::new("", "v1", "PodLogOptions");
    if errors.is_empty() { Ok(()) } else { Err(Status::invalid(&kind, name, &errors)) }
}

/// Requires the `create` verb for a stream opened with GET, which has the same effect as POST.
/// Source: `ensureAuthorizedForVerb`.
async fn authorize_create(ctx: &Ctx, target: &Target) -> Result<(), Status> {
    if ctx.info.verb == "create" {
        return Ok(());
    }
    let attributes = Attributes { verb: "create", ..attributes::attributes(ctx) };
    match ctx.registry.authorizer.decide(&*ctx.registry.store, &attributes).await {
        Verdict::Allow(_) => Ok(()),
        Verdict::Deny { error: Some(error), .. } | Verdict::NoOpinion { error: Some(error), .. } => {
            Err(Status::failure(500, "", error))
        }
        Verdict::Deny { reason, error: None } | Verdict::NoOpinion { reason, error: None } => {
            Err(Status::forbidden(target.resource.gvr(), &target.name, &reason))
        }
    }
}

pub(super) async fn handle(ctx: &Ctx, target: &Target, mut request: Request<Body>) -> Result<Reply, Status> {
    let resource = &target.resource;
    let is_log = ctx.info.subresource == "log";
    let options = if is_log {
        check_log_options(ctx, &target.name)?;
        // Some clients offer an h2c upgrade on every request, which the kubelet does not accept.
        request.headers_mut().remove(header::UPGRADE);
        Value::Null
    } else {
        let options = connect::admit(ctx, target).await?;
        authorize_create(ctx, target).await?;
        options
    };
    let item = object_key(&target.namespace, &target.name);
    let entry = storage::load(&ctx.registry.storage, resource, &item).await?;
    let entry = entry.ok_or_else(|| Status::not_found(resource.gvr(), &target.name))?;
    let pod = storage::object(resource, &entry)?;
    let path = path(ctx, target, &pod, &options)?;
    let node = pod.str_at(&["spec", "nodeName"]);
    if node.is_empty() {
        if is_log {
            return Ok(reply::text(StatusCode::NO_CONTENT, ""));
        }
        return Err(Status::bad_request(format!("pod {} does not have a host assigned", target.name)));
    }
    let node = stored_node(ctx, node)?;
    if let Some(translation) = translation(&ctx.info.subresource, &node, &options)
        && translation.is_needed(request.headers())
    {
        request.extensions_mut().insert(translation);
    }
    let mut node = target_of(&node);
    node.insecure_skip_tls_verify = is_log && ctx.query.flag("insecureSkipTLSVerifyBackend");
    let slot = crate::registry::node_tunnels::take_slot(ctx, &node.name)?;
    let stream = crate::registry::node_tunnels::connect_to_kubelet(&ctx.registry, &node).await.map_err(|error| {
        let address = node.addresses.first().map_or_else(|| node.name.clone(), ToString::to_string);
        let error = crate::outgoing::handshake_error(&error, &address);
        Status::internal(format!("dial tcp {address}:{}: {error}", node.kubelet_port))
    })?;
    let response = tunnel::forward(&ctx.registry, Box::new(slot.attach(stream)), &node.name, &path, request).await?;
    if is_log { log(&target.name, response).await } else { Ok(response) }
}

/// Returns the kubelet's log response, or converts its plain-text error to a Status.
/// Source: `GenericHttpResponseChecker`.
async fn log(pod: &str, mut response: Reply) -> Result<Reply, Status> {
    let code = response.status().as_u16();
    if (200..=206).contains(&code) {
        // Override any sniffed content type.
        response.headers_mut().insert(header::CONTENT_TYPE, HeaderValue::from_static("text/plain"));
        return Ok(response);
    }
    let mut body = response.into_body();
    let mut text = Vec::new();
    while text.len() < ERROR_BODY_BYTES_MAX
        && let Some(frame) = body.frame().await
    {
        if let Ok(data) = frame.map_err(Status::internal)?.into_data() {
            text.extend_from_slice(&data);
        }
    }
    text.truncate(ERROR_BODY_BYTES_MAX);
    let text = String::from_utf8_lossy(&text);
    let (status_reason, message) = match code {
        400 => return Err(Status::bad_request(text)),
        500 => return Err(Status::internal(text)),
        401 => (reason::UNAUTHORIZED, "the server has asked for the client to provide credentials".to_owned()),
        403 => (reason::FORBIDDEN, text.into_owned()),
        404 => (reason::NOT_FOUND, "the server could not find the requested resource".to_owned()),
        _ => ("", format!("the server responded with the status code {code} but did not return more information")),
    };
    let mut status = Status::failure(code, status_reason, format!("{message} ( pods/log {pod})"));
    status.details =
        Some(StatusDetails { name: pod.to_owned(), kind: "pods/log".to_owned(), ..StatusDetails::default() });
    Err(status)
}

#[cfg(test)]
mod tests {
    use coracle_client::full_body;

    use super::*;

    #[tokio::test]
    async fn maps_kubelet_errors_like_upstream() {
        for (code, message) in [
            (400, "it waits"),
            (500, "Internal error occurred: it waits"),
            (404, "the server could not find the requested resource ( pods/log p)"),
            (302, "the server responded with the status code 302 but did not return more information ( pods/log p)"),
        ] {
            let mut response = Reply::new(full_body("it waits"));
            *response.status_mut() = StatusCode::from_u16(code).expect("a code");
            let Err(status) = log("p", response).await else { panic!("{code} should be an error") };
            assert_eq!((status.code, &*status.message), (code, message));
        }
    }
}
