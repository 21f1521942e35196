//! Prints the server's `Warning` headers, each once, as kubectl does.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use coracle_client::{Body, Client, Transport, TransportError};
use http::{Request, Response, header};

struct Printing {
    inner: Arc<dyn Transport>,
    printed: Mutex<HashSet<String>>,
}

pub fn printing(client: &Client) -> Client {
    Client::new(Arc::new(Printing { inner: client.transport().clone(), printed: Mutex::default() }), "coracle-kubectl")
}

#[async_trait::async_trait]
impl Transport for Printing {
    async fn send(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        let response = self.inner.send(request).await?;
        for value in response.headers().get_all(header::WARNING) {
            let value = String::from_utf8_lossy(value.as_bytes());
            let Some(quoted) = value.strip_prefix("299 - \"").and_then(|rest| rest.strip_suffix('"')) else { continue };
            let text = quoted.split("\\\\").map(|part| part.replace('\\', "")).collect::<Vec<_>>().join("\\");
            if self.printed.lock().unwrap_or_else(PoisonError::into_inner).insert(text.clone()) {
                eprintln!("Warning: {text}");
            }
        }
        Ok(response)
    }

    fn authority(&self) -> &str {
        self.inner.authority()
    }

    fn fail_over(&self) {
        self.inner.fail_over();
    }

    async fn send_upgrade(&self, request: Request<Bytes>) -> Result<Response<Body>, TransportError> {
        self.inner.send_upgrade(request).await
    }
}
