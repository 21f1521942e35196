//! The HTTP side of [`FakeApi`].

use async_trait::async_trait;
use bytes::Bytes;
use coracle_api_types::catalogue::{CATALOGUE, Resource};
use coracle_client::{Body, Transport, TransportError, full_body};
use coracle_json::{Value, json};
use http::{Method, Request, Response, StatusCode};

use crate::FakeApi;

#[async_trait]
impl Transport for FakeApi {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let path = request.uri().path();
        if let Some(code) = self.planned_failure(&format!("{} {path}", request.method())) {
            return Ok(failure(code));
        }
        let found = match split(path) {
            Some((collection, _, "")) if request.uri().query().is_some_and(|query| query.contains("watch=")) => {
                return Ok(Response::new(self.watch(&collection)));
            }
            Some((collection, namespace, name)) => self.respond(&request, &collection, namespace, name),
            None => ["/api", "/apis"].contains(&path).then(|| discovery(path == "/api")),
        };
        Ok(found.map_or_else(|| failure(404), |value| Response::new(full_body(value.to_string()))))
    }
}

impl FakeApi {
    fn planned_failure(&self, line: &str) -> Option<u16> {
        let mut state = self.state.lock().expect("no panic");
        let code = state.failures.iter().find(|(start, _)| line.starts_with(start))?.1;
        state.failed_requests += 1;
        Some(code)
    }

    fn respond(&self, request: &Request<Bytes>, collection: &str, namespace: &str, name: &str) -> Option<Value> {
        let body = || coracle_json::from_slice::<Value>(request.body()).expect("JSON");
        let old = self.get(collection, namespace, name);
        let new = match *request.method() {
            Method::GET if name.is_empty() => return Some(self.list(collection, namespace)),
            Method::GET => return old,
            Method::DELETE => return old.inspect(|_| self.delete(collection, namespace, name)),
            Method::PATCH => coracle_api_merge::merge_patch(old?, &body()).expect("a merge patch"),
            _ => body(),
        };
        self.put(collection, new.clone());
        Some(new)
    }
}

/// Splits `/api/v1/namespaces/x/services/y` into the collection across namespaces, the namespace and the name.
fn split(path: &str) -> Option<(String, &str, &str)> {
    let parts: Vec<&str> = path.split('/').collect();
    let (root, rest) = parts.split_at_checked(if path.starts_with("/api/") { 3 } else { 4 })?;
    let (namespace, rest) = match *rest {
        ["namespaces", namespace, _, ..] => (namespace, &rest[2..]),
        _ => ("", rest),
    };
    let name = match *rest {
        [_] => "",
        [_, name] | [_, name, "status"] => name,
        _ => return None,
    };
    Some((format!("{}/{}", root.join("/"), rest[0]), namespace, name))
}

/// Returns aggregated discovery, with one entry for each resource.
fn discovery(is_core: bool) -> Value {
    let entry = |resource: &Resource| {
        let scope = if resource.namespaced { "Namespaced" } else { "Cluster" };
        let row = json!({"resource": resource.plural, "singularResource": resource.singular, "scope": scope,
            "responseKind": {"kind": resource.kind}, "shortNames": resource.short_names, "verbs": resource.verbs});
        json!({"metadata": {"name": resource.group}, "versions": [{"version": resource.version, "resources": [row]}]})
    };
    let served =
        CATALOGUE.iter().filter(|it| it.is_served_by_default(Default::default()) && it.group.is_empty() == is_core);
    json!({"items": served.map(entry).collect::<Vec<_>>()})
}

fn failure(code: u16) -> Response<Body> {
    let status = StatusCode::from_u16(code).expect("a status code");
    let text = status.canonical_reason().unwrap_or_default();
    let body = json!({"kind": "Status", "apiVersion": "v1", "metadata": {}, "status": "Failure",
        "message": text.to_lowercase(), "reason": text.replace(' ', ""), "code": code});
    let mut response = Response::new(full_body(body.to_string()));
    *response.status_mut() = status;
    response
}
