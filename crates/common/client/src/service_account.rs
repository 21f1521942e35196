//! Clients that act as service accounts, with tokens from the TokenRequest API.
//! Source: `k8s.io/controller-manager/pkg/clientbuilder`.

use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use bytes::Bytes;
use coracle_json::{Value, json};
use http::{HeaderValue, Request, Response, StatusCode, header};
use k8s_openapi::api::core::v1::ServiceAccount;
use tokio::sync::Mutex;
use tokio::time::Instant;

use crate::http_transport::bearer;
use crate::{Api, Body, Client, ClientConfig, HttpTransport, Result, Transport, TransportError, WriteParams, jitter};

const TOKEN_SECONDS: u64 = 3600;

/// Creates clients for service accounts. They share their connections.
#[derive(Clone)]
pub struct ServiceAccounts {
    issuer: Client,
    anonymous: Arc<dyn Transport>,
}

impl ServiceAccounts {
    /// `issuer` must be allowed to create service accounts and their tokens. The credentials of `config` are not used.
    pub fn new(issuer: &Client, config: &ClientConfig) -> Result<Self> {
        let anonymous = HttpTransport::new(config.clone().with_credentials(ClientConfig::default()))?;
        Ok(Self { issuer: issuer.clone(), anonymous: Arc::new(anonymous) })
    }

    /// Returns a client that, at its first request, creates the account if needed and requests a token. It renews the
    /// token before expiry and when the server rejects it.
    #[must_use]
    pub fn client(&self, namespace: &str, name: &str, user_agent: &str) -> Client {
        let transport = AccountTransport {
            accounts: Api::namespaced(&self.issuer, namespace),
            name: name.to_owned(),
            anonymous: self.anonymous.clone(),
            token: Mutex::default(),
        };
        Client::new(Arc::new(transport), user_agent).with_pool(self.issuer.pool())
    }
}

struct AccountTransport {
    accounts: Api<ServiceAccount>,
    name: String,
    anonymous: Arc<dyn Transport>,
    /// The `Authorization` header and when to renew it. Held while renewing, so that concurrent requests share a token.
    token: Mutex<Option<(HeaderValue, Instant)>>,
}

impl AccountTransport {
    async fn authorization(&self, rejected: Option<&HeaderValue>) -> std::result::Result<HeaderValue, TransportError> {
        let mut cached = self.token.lock().await;
        if let Some((value, renew_at)) = &*cached
            && Instant::now() < *renew_at
            && Some(value) != rejected
        {
            return Ok(value.clone());
        }
        let context = || format!("request a token for service account {}", self.name);
        let issued = self.request_token().await.map_err(|error| TransportError::new(context(), error))?;
        let value = bearer(issued["status"]["token"].as_str().ok_or_else(|| TransportError::plain(context()))?)?;
        // The server may shorten the lifetime.
        let seconds = issued["spec"]["expirationSeconds"].as_u64().unwrap_or(TOKEN_SECONDS).min(TOKEN_SECONDS);
        *cached = Some((value.clone(), Instant::now() + jitter(Duration::from_secs(seconds / 2), 0.5)));
        Ok(value)
    }

    async fn request_token(&self) -> Result<Value> {
        let api = self.accounts.dynamic();
        let request = json!({
            "apiVersion": "authentication.k8s.io/v1",
            "kind": "TokenRequest",
            "spec": {"expirationSeconds": TOKEN_SECONDS},
        });
        let issue = || api.create_subresource(&self.name, "token", request.to_string().into_bytes());
        let issued = match issue().await {
            Err(error) if error.is_not_found() => {
                let account = json!({"apiVersion": "v1", "kind": "ServiceAccount", "metadata": {"name": self.name}});
                match api.create(account.to_string().into_bytes(), &WriteParams::default()).await {
                    Err(error) if !error.is_already_exists() => return Err(error),
                    _ => issue().await?,
                }
            }
            other => other?,
        };
        Ok(coracle_json::from_slice(&issued)?)
    }
}

#[async_trait]
impl Transport for AccountTransport {
    fn authority(&self) -> &str {
        self.anonymous.authority()
    }

    fn fail_over(&self) {
        self.anonymous.fail_over();
    }

    async fn send(&self, mut request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
        let first = self.authorization(None).await?;
        request.headers_mut().insert(header::AUTHORIZATION, first.clone());
        let response = self.anonymous.send(request.clone()).await?;
        if response.status() != StatusCode::UNAUTHORIZED {
            return Ok(response);
        }
        // The account was deleted, or the signing key changed.
        request.headers_mut().insert(header::AUTHORIZATION, self.authorization(Some(&first)).await?);
        self.anonymous.send(request).await
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};

    use super::*;
    use crate::full_body;

    /// Issues numbered tokens and accepts only the latest.
    #[derive(Default)]
    struct Server {
        has_account: AtomicBool,
        issued: AtomicU32,
    }

    #[async_trait]
    impl Transport for Server {
        async fn send(&self, request: Request<Bytes>) -> std::result::Result<Response<Body>, TransportError> {
            let latest = format!("Bearer t{}", self.issued.load(Ordering::Relaxed));
            let (code, body) = match request.uri().path().strip_prefix("/api/v1/namespaces/ns/serviceaccounts") {
                Some("") => {
                    self.has_account.store(true, Ordering::Relaxed);
                    (201, String::new())
                }
                Some(_) if self.has_account.load(Ordering::Relaxed) => {
                    let token = format!("t{}", self.issued.fetch_add(1, Ordering::Relaxed) + 1);
                    (201, json!({"spec": {"expirationSeconds": 600}, "status": {"token": token}}).to_string())
                }
                Some(_) => (404, json!({"status": "Failure", "reason": "NotFound", "code": 404}).to_string()),
                None if request.headers()[header::AUTHORIZATION] == latest => (200, latest),
                None => (401, String::new()),
            };
            Ok(Response::builder().status(code).body(full_body(body)).expect("response"))
        }
    }

    #[tokio::test(start_paused = true)]
    async fn creates_the_account_and_renews_tokens() {
        let server = Arc::new(Server::default());
        let accounts = ServiceAccounts { issuer: Client::new(server.clone(), "test"), anonymous: server.clone() };
        let client = accounts.client("ns", "a", "test");
        let token = async || client.get("/").await.expect("authenticated");
        assert_eq!([token().await, token().await], ["Bearer t1", "Bearer t1"]);
        tokio::time::advance(Duration::from_secs(500)).await;
        assert_eq!(token().await, "Bearer t2");
        server.issued.fetch_add(1, Ordering::Relaxed);
        assert_eq!(token().await, "Bearer t4");
    }
}
