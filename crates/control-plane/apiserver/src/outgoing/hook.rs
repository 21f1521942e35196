//! Calls admission and conversion webhooks, by URL or through a Service's endpoints.
//! Source: `k8s.io/apiserver/pkg/util/webhook/client.go`.

use std::sync::Arc;
use std::time::Duration;

use base64::Engine;
use bytes::Bytes;
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt;
use coracle_api_schema::Limits;
use coracle_client::full_body;
use coracle_http_client::url::{self, Origin};
use http::{HeaderValue, StatusCode, header};
use http_body_util::{BodyExt, Limited};

use super::call::{Call, clean_path, retry_delay};
use super::{Certificate, Destination, Identity, Location, Outgoing, Trust};
use crate::config::access::WebhookCredentials;
use crate::config::egress::Network;
use crate::request::body::{DEPTH_MAX, decode_within};

/// Limit on the size of a response.
const RESPONSE_BYTES_MAX: usize = 16 * 1024 * 1024;
/// Higher than the limits on requests: a conversion returns up to 4 MiB of objects, nested a few levels deep, and every
/// stored object must fit.
const RESPONSE_LIMITS: Limits =
    Limits { body_bytes_max: RESPONSE_BYTES_MAX, depth_max: DEPTH_MAX + 16, values_max: 4_000_000 };
const HTTPS_PORT: u16 = 443;
/// Bytes of an error response that are quoted in the error message.
const ERROR_BODY_BYTES_MAX: usize = 2048;

/// A webhook as its `clientConfig` describes it.
pub(crate) struct Hook {
    to: Destination,
    /// The URL without its query, as it appears in error messages.
    url: String,
    token: Option<String>,
    /// For impersonation and basic authentication.
    headers: http::HeaderMap,
}

impl Hook {
    /// Parses a `WebhookClientConfig`.
    pub(crate) fn read(config: &Value) -> Result<Self, String> {
        let bundle = config.str_at(&["caBundle"]);
        let bundle = base64::engine::general_purpose::STANDARD.decode(bundle).unwrap_or_default();
        let trust = if bundle.trim_ascii().is_empty() { Trust::System } else { Trust::Bundle(bundle) };
        if let Some(service) = config.get("service").filter(|service| service.is_object()) {
            let namespace = service.str_at(&["namespace"]);
            let name = service.str_at(&["name"]);
            let port = service.get("port").and_then(Value::as_u64).and_then(|port| u16::try_from(port).ok());
            let port = port.unwrap_or(HTTPS_PORT);
            let server_name = format!("{name}.{namespace}.svc");
            let path = clean_path(service.str_at(&["path"]));
            let url = format!("https://{server_name}:{port}{path}");
            let location = Location::Service { namespace: namespace.to_owned(), name: name.to_owned(), port };
            let to = Destination { location, server_name, trust, identity: Identity::Anonymous };
            return Ok(Self { to, url, token: None, headers: http::HeaderMap::new() });
        }
        let url = config.str_at(&["url"]);
        if url.is_empty() {
            return Err("webhook configuration must have either service or URL".to_owned());
        }
        let uri = url::parse(url).map_err(|error| format!("Unparsable URL: {error}"))?;
        let host = uri.host().unwrap_or_default().trim_matches(['[', ']']).to_owned();
        let location = Location::Host {
            host: host.clone(),
            port: uri.port_u16().unwrap_or(HTTPS_PORT),
            network: Some(Network::ControlPlane),
        };
        let authority = uri.authority().map_or("", |authority| authority.as_str());
        let url = format!("https://{authority}{}", clean_path(uri.path()));
        let to = Destination { location, server_name: host, trust, identity: Identity::Anonymous };
        Ok(Self { to, url, token: None, headers: http::HeaderMap::new() })
    }

    /// Adds the credentials that are configured for this webhook's host, if any.
    pub(crate) fn with_credentials(mut self, users: &WebhookCredentials) -> Self {
        let port = match &self.to.location {
            Location::Service { port, .. } | Location::Host { port, .. } => *port,
            Location::Pod(address) => address.port(),
        };
        let Some(user) = users.for_host(&self.to.server_name, port) else { return self };
        if let (Some(chain), Some(key)) = (&user.client_cert_pem, &user.client_key_pem) {
            let certificate = Certificate { chain_pem: chain.clone(), key_pem: key.clone() };
            self.to.identity = Identity::Client(Arc::new(certificate));
        }
        self.token = user.bearer_token();
        self.headers.clone_from(&user.headers);
        self
    }

    /// Returns how to reach the target of a redirect: with the webhook's CA bundle and network, and anonymously.
    fn redirected_to(&self, origin: Origin) -> Destination {
        let mut to = Destination { identity: Identity::Anonymous, ..self.to.clone() };
        if origin.has_authority(&to.authority()) {
            return to;
        }

        let network = if let Location::Host { network, .. } = to.location {
            to.server_name.clone_from(&origin.host);
            network
        } else {
            // As in client-go, the certificate must still be valid for the Service's name.
            Some(Network::Cluster)
        };
        Destination { location: Location::Host { host: origin.host, port: origin.port, network }, ..to }
    }
}

impl Outgoing {
    /// Posts a review and returns the response. With `send_timeout`, the timeout is also passed as a query parameter.
    pub(crate) async fn call_hook(
        &self,
        hook: &Hook,
        review: &Value,
        timeout: Duration,
        send_timeout: bool,
    ) -> Result<Value, String> {
        let seconds = timeout.as_secs() + u64::from(timeout.subsec_nanos() > 0);
        let query = if send_timeout { format!("?timeout={seconds}s") } else { String::new() };
        let url = format!("{}{query}", hook.url);
        let failed = |error: String| format!("Post \"{url}\": {error}");
        match tokio::time::timeout(timeout, self.exchange(hook, &url, review)).await {
            Ok(Ok((status, body))) if status.is_success() => parse_response(&body),
            Ok(Ok((status, body))) => Err(error_message(status, &body)),
            Ok(Err(error)) => Err(failed(error)),
            Err(_) => Err(failed("context deadline exceeded".to_owned())),
        }
    }

    async fn exchange(&self, hook: &Hook, url: &str, review: &Value) -> Result<(StatusCode, Bytes), String> {
        let review = Bytes::from(review.to_string());
        let mut call = Call::new(url, review.clone())?;
        let mut retries = 0;
        let response = loop {
            let mut request = call.request("kube-apiserver-admission")?.map(full_body);
            let other = call.other_origin().map(|origin| hook.redirected_to(origin));
            if other.is_none() {
                request.headers_mut().extend(hook.headers.clone());
            }
            if let (Some(token), None) = (&hook.token, &other) {
                let bearer = HeaderValue::try_from(format!("Bearer {token}")).map_err(|error| error.to_string())?;
                request.headers_mut().insert(header::AUTHORIZATION, bearer);
            }

            let response = self.send(other.as_ref().unwrap_or(&hook.to), request).await?;
            if let Some(delay) = retry_delay(&response, retries) {
                drop(response);
                tokio::time::sleep(delay).await;
                retries += 1;
                call = Call::new(url, review.clone())?;
            } else if !call.follow(&response)? {
                break response;
            }
        };

        let status = response.status();
        let body = Limited::new(response.into_body(), RESPONSE_BYTES_MAX).collect().await;
        Ok((status, body.map_err(|error| error.to_string())?.to_bytes()))
    }
}

/// Parses a webhook's response, with Go's error message.
pub(crate) fn parse_response(body: &[u8]) -> Result<Value, String> {
    let read = decode_within(body, RESPONSE_LIMITS).map(|decoded| decoded.value);
    read.map_err(|error| format!("couldn't get version/kind; json parse error: {error}"))
}

/// Source: `rest.Request.newUnstructuredResponseError`.
fn error_message(status: StatusCode, body: &[u8]) -> String {
    let decoded: Value = coracle_json::from_slice(body).unwrap_or_default();
    if decoded.kind() == "Status" && decoded.str_at(&["status"]) == "Failure" {
        return decoded.str_at(&["message"]).to_owned();
    }
    match status {
        StatusCode::BAD_REQUEST => "the server rejected our request for an unknown reason".to_owned(),
        StatusCode::NOT_FOUND => "the server could not find the requested resource".to_owned(),
        StatusCode::UNAUTHORIZED => "the server has asked for the client to provide credentials".to_owned(),
        StatusCode::FORBIDDEN => String::from_utf8_lossy(body.get(..ERROR_BODY_BYTES_MAX).unwrap_or(body)).into_owned(),
        _ => {
            let text = String::from_utf8_lossy(body.get(..ERROR_BODY_BYTES_MAX).unwrap_or(body));
            format!("an error on the server ({:?}) has prevented the request from succeeding", text.trim())
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_url_without_a_path_is_called_at_the_root() {
        for (url, expected) in
            [("https://a:1", "https://a:1/"), ("https://a/", "https://a/"), ("https://a/b", "https://a/b")]
        {
            assert_eq!(Hook::read(&coracle_json::json!({"url": url})).expect("a URL").url, expected);
        }
    }

    #[test]
    fn a_bad_request_is_not_called_an_error_on_the_server() {
        assert_eq!(
            error_message(StatusCode::BAD_REQUEST, b"no"),
            "the server rejected our request for an unknown reason"
        );
    }

    #[test]
    fn the_paths_of_urls_and_services_are_cleaned() {
        let url = |config: Value| Hook::read(&config).expect("a webhook").url;
        assert_eq!(url(coracle_json::json!({"url": "https://[::1]:1//b/"})), "https://[::1]:1/b");
        let service = coracle_json::json!({"service": {"namespace": "ns", "name": "a", "path": "/b/"}});
        assert_eq!(url(service), "https://a.ns.svc:443/b");
    }
}
