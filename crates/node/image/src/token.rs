//! Fetches bearer tokens. Source: the token and OAuth2 specifications of the distribution registry.

use std::time::SystemTime;

use bytes::Bytes;
use coracle_http_client::url::{self, Origin};
use coracle_http_client::{REDIRECTS_MAX, Stage, redirect_target};
use http::header::{AUTHORIZATION, CONTENT_TYPE, HeaderValue};
use http::{HeaderMap, Method, Response, Uri};
use hyper::body::Incoming;

use crate::challenge::Challenge;
use crate::http::{Client, discard, read_body};
use crate::payload::Payload;
use crate::registry::explanation;
use crate::retry::{self, Backoff};
use crate::session::{Access, header_value};
use crate::{Credentials, Error, Result};

const RESPONSE_BYTES_MAX: u64 = 1 << 20;

/// A request to the token service that a challenge names.
pub(crate) struct TokenRequest<'a> {
    client: &'a Client,
    credentials: &'a Credentials,
    pub realm: Uri,
    service: Option<&'a str>,
    scopes: Vec<String>,
}

impl<'a> TokenRequest<'a> {
    pub fn new(
        client: &'a Client,
        credentials: &'a Credentials,
        challenge: &'a Challenge,
        repository: &str,
        access: Access,
    ) -> Result<Self> {
        let realm = challenge.parameter("realm");
        let realm = realm.ok_or_else(|| Error::Registry("no realm in the registry's challenge".into()))?;
        let scopes = challenge.parameter("scope").unwrap_or_default().split_whitespace();
        let mut scopes: Vec<_> = scopes.map(str::to_owned).collect();
        match access {
            Access::Pull if scopes.iter().any(|scope| scope.starts_with("repository:")) => {}
            Access::Pull => scopes.push(format!("repository:{repository}:pull")),
            // The requests of a push share one token, and the first of them only reads.
            Access::Push => {
                scopes.retain(|scope| !scope.starts_with(&format!("repository:{repository}:")));
                scopes.push(format!("repository:{repository}:pull,push"));
            }
            Access::Login => {}
        }
        Ok(Self { client, credentials, realm: url::parse(realm)?, service: challenge.parameter("service"), scopes })
    }

    /// Returns a token. Services support `GET`, OAuth2's `POST` or both, so one that is refused is followed by the other.
    /// With `is_last`, no other endpoint can be tried, so a service that fails is worth a retry.
    pub async fn fetch(&self, is_last: bool) -> Result<String> {
        let has_password = !self.credentials.password.is_empty();
        let mut method = if self.credentials.identity_token.is_empty() { Method::GET } else { Method::POST };
        let mut response = self.send(&method, is_last).await?;
        if has_password && matches!(response.status().as_u16(), 300..=401 | 404 | 405) {
            method = if method == Method::GET { Method::POST } else { Method::GET };
            let second = self.send(&method, is_last).await?;
            if second.status().is_success() {
                response = second;
            }
        }
        let status = response.status();
        let realm = url::redacted(&self.realm);
        if !status.is_success() {
            let mut text =
                format!("failed to authorize: failed to fetch oauth token: unexpected status from {realm}: {status}");
            text.extend(explanation(response.into_body()).await.map(|reason| format!(": {reason}")));
            let denied = status.is_client_error() && !retry::is_transient(status, true);
            return Err(if denied { Error::Denied(text) } else { Error::Registry(text) });
        }
        let body = read_body(response.into_body(), RESPONSE_BYTES_MAX).await?;
        let body: coracle_json::Value = coracle_json::from_slice(&body)
            .map_err(|error| Error::Registry(format!("invalid response from the token service {realm}: {error}")))?;
        let token =
            ["token", "access_token"].iter().find_map(|key| body.get(*key)?.as_str().filter(|it| !it.is_empty()));
        token.map(str::to_owned).ok_or_else(|| Error::Registry(format!("the token service {realm} returned no token")))
    }

    /// Sends the request, following redirects and retrying transient failures.
    async fn send(&self, method: &Method, is_last: bool) -> Result<Response<Incoming>> {
        let (mut uri, headers, body) = if method == Method::GET { self.get_request()? } else { self.post_request() };
        let mut redirects = 0;
        let mut backoff = Backoff::default();
        let is_realm = |uri: &Uri| Origin::of(uri) == Origin::of(&self.realm);
        let may_retry = |stage| match stage {
            Stage::Protocol => true,
            Stage::Dial | Stage::Timeout => is_last,
            Stage::Fatal => false,
        };
        loop {
            let headers = if is_realm(&uri) { headers.clone() } else { HeaderMap::new() };
            let response = match self.client.send(method, &uri, headers, Payload::Bytes(body.clone())).await {
                Err(error) if may_retry(error.stage) && backoff.wait(None).await => continue,
                result => result?,
            };
            let retry_after = retry::retry_after(response.headers(), SystemTime::now());
            if retry::is_transient(response.status(), is_last) && backoff.wait(retry_after).await {
                continue;
            }
            match redirect_target(&uri, &response)? {
                // The body of a POST holds the credentials, so it stays with the realm.
                Some(target) if redirects < REDIRECTS_MAX && (body.is_empty() || is_realm(&target)) => uri = target,
                _ => return Ok(response),
            }
            discard(response).await;
            redirects += 1;
        }
    }

    fn get_request(&self) -> Result<(Uri, HeaderMap, Bytes)> {
        let mut query = form_urlencoded::Serializer::new(String::new());
        query.extend_pairs(self.scopes.iter().map(|scope| ("scope", scope)));
        query.extend_pairs(self.service.map(|service| ("service", service)));
        let separator = if self.realm.query().is_some() { '&' } else { '?' };
        let uri = url::parse(&format!("{}{separator}{}", self.realm, query.finish()))?;
        let mut headers = HeaderMap::new();
        if !self.credentials.username.is_empty() || !self.credentials.password.is_empty() {
            headers.insert(AUTHORIZATION, header_value(&url::basic_authorization(self.credentials))?);
        }
        Ok((uri, headers, Bytes::new()))
    }

    fn post_request(&self) -> (Uri, HeaderMap, Bytes) {
        let Credentials { username, password, identity_token, .. } = self.credentials;
        let mut form = form_urlencoded::Serializer::new(String::new());
        form.append_pair("client_id", "coracle").append_pair("scope", &self.scopes.join(" "));
        form.extend_pairs(self.service.map(|service| ("service", service)));
        if identity_token.is_empty() && !username.is_empty() {
            form.extend_pairs([("grant_type", "password"), ("username", username), ("password", password)]);
        } else {
            let token = if identity_token.is_empty() { password } else { identity_token };
            form.extend_pairs([("grant_type", "refresh_token"), ("refresh_token", token)]);
        }
        let content_type = HeaderValue::from_static("application/x-www-form-urlencoded");
        (self.realm.clone(), HeaderMap::from_iter([(CONTENT_TYPE, content_type)]), form.finish().into())
    }
}
