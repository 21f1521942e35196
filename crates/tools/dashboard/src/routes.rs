//! Answers the page's requests.

use anyhow::{Result, anyhow, bail};
use bytes::Bytes;
use coracle_client::{Body, full_body};
use coracle_json::{Value, json};
use coracle_kubectl::{Connection, Discovery};
use http::request::Parts;
use http::{HeaderName, HeaderValue, Method, Request, Response, StatusCode, header};
use http_body_util::{BodyExt as _, Limited};
use hyper::body::Incoming;

use crate::access::Access;
use crate::terminal::Terminals;
use crate::{assets, edit, logs, names, objects, watch};

/// An edit carries an object twice, and the API server takes objects of up to 3 MiB.
const BODY_BYTES_MAX: usize = 8 << 20;
/// The content type of all data, so that no browser takes it for a page.
const TEXT: &str = "text/plain; charset=utf-8";
/// Trusted Types without a policy make the browser refuse to parse any string as markup.
const POLICY: &str = "default-src 'none'; script-src 'self'; style-src 'self'; img-src 'self'; connect-src 'self'; \
    base-uri 'none'; form-action 'none'; frame-ancestors 'none'; require-trusted-types-for 'script'; trusted-types 'none'";
const HEADERS: [(&str, &str); 6] = [
    ("content-security-policy", POLICY),
    ("x-content-type-options", "nosniff"),
    ("referrer-policy", "same-origin"),
    ("cache-control", "no-store"),
    ("cross-origin-opener-policy", "same-origin"),
    ("cross-origin-resource-policy", "same-origin"),
];

pub(crate) struct Dashboard {
    pub connection: Connection,
    /// The name of the cluster in the kubeconfig.
    pub context: String,
    pub access: Access,
    pub terminals: Terminals,
}

impl Dashboard {
    pub async fn handle(&self, request: Request<Incoming>) -> Response<Body> {
        let (request, body) = request.into_parts();
        if let Err(reason) = self.access.check_origin(&request.headers) {
            return respond(StatusCode::FORBIDDEN, TEXT, full_body(reason));
        }
        if let Some((content_type, text)) = assets::find(request.uri.path()).filter(|_| request.method == Method::GET) {
            return respond(StatusCode::OK, content_type, full_body(text));
        }
        if request.method == Method::POST
            && request.uri.path() == "/session"
            && let Some(session) = self.access.redeem(&request.headers)
        {
            crate::say("The link was used. For another browser:", &self.access);
            return respond(StatusCode::OK, TEXT, full_body(session.to_owned()));
        }
        if !self.access.has_session(&request.headers) {
            let reason = "open the latest link that `coracle dashboard` printed: each works once";
            return respond(StatusCode::UNAUTHORIZED, TEXT, full_body(reason));
        }
        match self.serve(&request, body).await {
            Ok(body) => respond(StatusCode::OK, TEXT, body),
            Err(error) => respond(status_of(&error), TEXT, full_body(format!("{error:#}"))),
        }
    }

    async fn serve(&self, request: &Parts, body: Incoming) -> Result<Body> {
        let body = Limited::new(body, BODY_BYTES_MAX).collect().await;
        let body = body.map_err(|error| anyhow!("read the request: {error}"))?.to_bytes();
        if let Some(path) = request.uri.path_and_query().and_then(|target| target.as_str().strip_prefix("/cluster/")) {
            return self.forward(&request.method, path, body).await;
        }
        match (request.method.as_str(), request.uri.path()) {
            ("POST", "/watch") => watch::start(&self.connection.client, coracle_json::from_slice(&body)?),
            ("GET", "/about") => Ok(full_body(self.about().await?.to_string())),
            ("GET", "/names") => {
                let query = request.uri.query().unwrap_or_default();
                Ok(full_body(names::list(&self.connection.client, query).await?.to_string()))
            }
            ("POST", "/logs") => logs::start(&self.connection.client, coracle_json::from_slice(&body)?),
            ("POST", "/terminal") => {
                self.terminals.open(&self.connection.client, coracle_json::from_slice(&body)?).await
            }
            ("POST", "/terminal/input") => {
                self.terminals.pass(coracle_json::from_slice(&body)?).await.map(|()| full_body(""))
            }
            ("GET", path @ ("/why" | "/graph" | "/problems" | "/history" | "/yaml" | "/editable")) => {
                let query = request.uri.query().unwrap_or_default();
                Ok(full_body(objects::read(&self.connection.client, path, query).await?))
            }
            ("POST", "/edit") => {
                Ok(full_body(edit::run(&self.connection, coracle_json::from_slice(&body)?).await?.to_string()))
            }
            ("POST", "/undo") => {
                Ok(full_body(objects::undo(&self.connection, coracle_json::from_slice(&body)?).await?))
            }
            ("POST", "/drain") => {
                Ok(full_body(objects::drain(&self.connection, coracle_json::from_slice(&body)?).await?.to_string()))
            }
            (method, path) => bail!("the dashboard has no {method} {path}"),
        }
    }

    /// Passes a request to the API server, without any of the browser's headers.
    async fn forward(&self, method: &Method, path: &str, body: Bytes) -> Result<Body> {
        let content_type = match method.as_str() {
            "GET" | "DELETE" => "application/json",
            "PATCH" => "application/merge-patch+json",
            _ => bail!("the dashboard does not send {method} requests"),
        };
        if !path.starts_with("api/") && !path.starts_with("apis/") {
            bail!("/{path} is not the path of a resource");
        }
        let request = Request::builder()
            .method(method.clone())
            .uri(format!("/{path}"))
            .header(header::CONTENT_TYPE, content_type)
            .header(header::ACCEPT, "application/json, */*");
        Ok(self.connection.client.send(request.body(body)?).await?.into_body())
    }

    /// Describes the connection and the cluster's resources.
    async fn about(&self) -> Result<Value> {
        let Connection { client, config, namespace, explicit_namespace } = &self.connection;
        let discovery = Discovery::load(client).await?;
        let resources: Vec<Value> = discovery
            .preferred()
            .into_iter()
            .map(|resource| {
                json!({
                    "group": resource.gvr.group, "version": resource.gvr.version, "plural": resource.gvr.resource,
                    "kind": resource.kind, "namespaced": resource.namespaced, "verbs": resource.verbs,
                    "subresources": resource.subresources,
                })
            })
            .collect();
        Ok(json!({"server": config.server, "context": self.context,
                "namespace": namespace, "explicitNamespace": explicit_namespace, "resources": resources}))
    }
}

/// Returns the API server's status code, except that 401 is reserved for a missing session.
fn status_of(error: &anyhow::Error) -> StatusCode {
    let Some(error) = error.downcast_ref::<coracle_client::Error>() else { return StatusCode::BAD_REQUEST };
    let code = error.status().and_then(|status| StatusCode::from_u16(status.code).ok());
    code.filter(|code| *code != StatusCode::UNAUTHORIZED).unwrap_or(StatusCode::BAD_GATEWAY)
}

fn respond(status: StatusCode, content_type: &'static str, body: Body) -> Response<Body> {
    let mut response = Response::new(body);
    *response.status_mut() = status;
    for (name, value) in HEADERS.into_iter().chain([("content-type", content_type)]) {
        response.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
    }
    response
}
