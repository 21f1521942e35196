//! The `proxy` subresource of nodes, pods and Services.
//! Source: `k8s.io/apimachinery/pkg/util/proxy/upgradeaware.go`, `pkg/registry/core/{node,pod,service}/strategy.go`.

use std::net::{IpAddr, SocketAddr};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_client::Body;
use http::{HeaderValue, Method, Request, StatusCode, header};

use super::rewrite::{self, UrlRewriter};
use super::{connect, kubelet, tunnel};
use crate::config::ByteStream;
use crate::outgoing::{self, Destination, Trust};
use crate::registry::{Ctx, node_tunnels};
use crate::request::query::{decode, encode};
use crate::request::{Reply, reply};
use crate::storage::endpoints::{belongs_to_pod, is_global, load, service};
use crate::storage::resources::Target;

/// The backend's CORS headers, which do not apply to this server and are removed.
/// Source: `corsRemovingTransport`.
const CORS: [&str; 4] = [
    "access-control-allow-credentials",
    "access-control-allow-headers",
    "access-control-allow-methods",
    "access-control-allow-origin",
];

/// `[scheme:]name[:port]`.
struct ProxyName<'a> {
    scheme: &'a str,
    name: &'a str,
    port: &'a str,
}

/// Source: `SplitSchemeNamePort`.
fn parse_proxy_name<'a>(plural: &str, text: &'a str) -> Result<ProxyName<'a>, Status> {
    let parts: Vec<&str> = text.split(':').collect();
    let proxy_name = match parts.as_slice() {
        [name] => ProxyName { scheme: "", name, port: "" },
        [name, port] => ProxyName { scheme: "", name, port },
        [scheme, name, port] => ProxyName { scheme, name, port },
        _ => ProxyName { scheme: "", name: "", port: "" },
    };
    if proxy_name.name.is_empty() || !matches!(proxy_name.scheme, "" | "http" | "https") {
        let what = plural.trim_end_matches('s');
        return Err(Status::bad_request(format!("invalid {what} request {text:?}")));
    }
    Ok(proxy_name)
}

/// The server that a request is proxied to.
enum Backend {
    Kubelet(crate::config::NodeTarget),
    /// `node` is set if the address is that node's.
    Address {
        secure: bool,
        address: SocketAddr,
        node: Option<String>,
    },
}

pub(super) async fn handle(ctx: &Ctx, target: &Target, request: Request<Body>) -> Result<Reply, Status> {
    let options = connect::admit(ctx, target).await?;
    let proxy_name = parse_proxy_name(&target.resource.plural, &target.name)?;
    let backend = backend(ctx, target, &proxy_name)?;
    let request_path = request.uri().path().to_owned();
    let requested = options.str_at(&["path"]);
    let rest = if requested == connect::path(ctx) {
        if let Some(redirect) = redirect(ctx, &request_path) {
            return Ok(redirect);
        }
        format!("/{}", raw_rest(ctx, target, &request_path)?)
    } else {
        // A webhook changed the path.
        let parts: Vec<String> = requested.trim_start_matches('/').split('/').map(encode).collect();
        format!("/{}", parts.join("/"))
    };
    let path = format!("{rest}{}", query(ctx));
    let is_node = target.resource.plural == "nodes";
    let slot = is_node.then(|| node_tunnels::take_slot(ctx, proxy_name.name)).transpose()?;
    let (mut stream, authority) = open(ctx, &backend).await?;
    if let Some(slot) = slot {
        stream = Box::new(slot.attach(stream));
    }
    let host = host(&request).unwrap_or_else(|| authority.clone());
    let rewriter = UrlRewriter::new(&request_path, &rest, &authority, &host);
    let mut request = request;
    tunnel::strip_user_headers(request.headers_mut());
    rewriter.announce(request.headers_mut());
    tunnel::add_forwarded_for(request.headers_mut(), ctx.peer_address);
    let mut response = tunnel::forward(&ctx.registry, stream, &host, &path, request).await?;
    if response.status() == StatusCode::SWITCHING_PROTOCOLS {
        return Ok(response);
    }
    for name in CORS {
        response.headers_mut().remove(name);
    }
    rewrite::rewrite_response(&rewriter, response).await
}

/// Returns the host name that the client used, which is passed to the backend.
fn host(request: &Request<Body>) -> Option<String> {
    let sent = request.headers().get(header::HOST).and_then(|value| value.to_str().ok()).map(str::to_owned);
    sent.or_else(|| request.uri().authority().map(ToString::to_string))
}

fn backend(ctx: &Ctx, target: &Target, proxy_name: &ProxyName<'_>) -> Result<Backend, Status> {
    let secure = proxy_name.scheme == "https";
    match target.resource.plural.as_str() {
        "nodes" => {
            let mut node = kubelet::node_target(ctx, proxy_name.name)?;
            // The server connects with its own credentials, so it must not be pointed at itself.
            // Source: `IsProxyableHostname`.
            let has_address = !node.addresses.is_empty();
            node.addresses.retain(|address| is_global(*address));
            if has_address && node.addresses.is_empty() {
                return Err(Status::bad_request("address not allowed"));
            }
            if proxy_name.port.is_empty() || proxy_name.port == node.kubelet_port.to_string() {
                return Ok(Backend::Kubelet(node));
            }
            let address = node.addresses.first();
            let address = address.ok_or_else(|| Status::bad_request("address not allowed"))?;
            let address = SocketAddr::new(*address, number(proxy_name.port)?);
            Ok(Backend::Address { secure, address, node: Some(node.name) })
        }
        "pods" => Ok(Backend::Address { secure, address: pod(ctx, target, proxy_name)?, node: None }),
        _ => {
            let store = &*ctx.registry.store;
            let allowed = |endpoint: &Value, address: &str| belongs_to_pod(store, &target.namespace, endpoint, address);
            let address = service(store, &target.namespace, proxy_name.name, proxy_name.port, &allowed)?;
            Ok(Backend::Address { secure, address, node: None })
        }
    }
}

async fn open(ctx: &Ctx, backend: &Backend) -> Result<(Box<dyn ByteStream>, String), Status> {
    let registry = &*ctx.registry;
    let (secure, address, node) = match backend {
        Backend::Kubelet(node) => {
            let stream = node_tunnels::connect_to_kubelet(registry, node).await.map_err(|error| unreachable(&error))?;
            let address = node.addresses.first().map_or_else(|| node.name.clone(), ToString::to_string);
            return Ok((stream, format!("{address}:{}", node.kubelet_port)));
        }
        Backend::Address { secure, address, node } => (*secure, *address, node),
    };
    let failed = |error: std::io::Error| unreachable(&outgoing::dial_error_message(address, &error));
    let tunneled = match node {
        Some(node) => node_tunnels::connect(registry, node, address.port()).await.map_err(failed)?,
        None => None,
    };
    let mut stream = match tunneled {
        Some(stream) => stream,
        None => registry.config.pods.dial(address).await.map_err(failed)?,
    };
    if secure {
        let to = Destination {
            location: outgoing::Location::Pod(address),
            server_name: address.ip().to_string(),
            trust: Trust::Insecure,
            identity: outgoing::Identity::Anonymous,
        };
        stream = registry.storage.outgoing.connect_through(&to, stream).await.map_err(|cause| unreachable(&cause))?;
    }
    Ok((stream, address.to_string()))
}

fn unreachable(error: &dyn std::fmt::Display) -> Status {
    Status::unavailable(format!("error trying to reach service: {error}"))
}

fn number(text: &str) -> Result<u16, Status> {
    text.parse().map_err(|_| Status::bad_request(format!("invalid port {text:?}")))
}

/// Returns the query with its leading `?`, or an empty string.
fn query(ctx: &Ctx) -> String {
    ctx.uri.query().filter(|query| !query.is_empty()).map_or_else(String::new, |query| format!("?{query}"))
}

/// Returns the path after `proxy`, still escaped.
fn raw_rest<'a>(ctx: &Ctx, target: &Target, path: &'a str) -> Result<&'a str, Status> {
    // Skip `api`, `v1`, the namespace segments, the resource, its name and `proxy`.
    let before = if target.namespace.is_empty() { 5 } else { 7 };
    let rest = path.trim_start_matches('/').splitn(before + 1, '/').nth(before).unwrap_or_default();
    // Admission saw the unescaped path. Escaped slashes in earlier segments would make this one differ from it.
    if decode(rest, false).trim_end_matches('/') == ctx.info.rest.trim_end_matches('/') {
        return Ok(rest);
    }
    Err(Status::bad_request(format!("invalid path {path:?}")))
}

/// Redirects to the path with a trailing slash, which browsers need to resolve relative links.
fn redirect(ctx: &Ctx, path: &str) -> Option<Reply> {
    if !ctx.info.rest.is_empty() || !matches!(ctx.method, Method::GET | Method::HEAD) {
        return None;
    }
    let mut reply = reply::text(StatusCode::MOVED_PERMANENTLY, "");
    let location = HeaderValue::from_str(&format!("{path}/{}", query(ctx))).ok()?;
    reply.headers_mut().insert(header::LOCATION, location);
    Some(reply)
}

fn pod(ctx: &Ctx, target: &Target, proxy_name: &ProxyName<'_>) -> Result<SocketAddr, Status> {
    let pod = load(&*ctx.registry.store, "pods", &target.namespace, proxy_name.name)?;
    let pod = pod.ok_or_else(|| Status::not_found(target.resource.gvr(), proxy_name.name))?;
    let address: Option<IpAddr> = pod.str_at(&["status", "podIP"]).parse().ok();
    let address = address.filter(|address| is_global(*address));
    let address = address.ok_or_else(|| Status::bad_request("address not allowed"))?;
    let list = pod.at(&["spec", "containers"]).and_then(Value::as_array).into_iter().flatten();
    let mut ports =
        list.filter_map(|container| container.get("ports")?.as_array()?.first()?.get("containerPort")?.as_u64());
    let port = match proxy_name.port {
        "" => ports.next().and_then(|port| u16::try_from(port).ok()).unwrap_or(if proxy_name.scheme == "https" {
            443
        } else {
            80
        }),
        text => number(text)?,
    };
    Ok(SocketAddr::new(address, port))
}
