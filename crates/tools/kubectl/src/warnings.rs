//! Prints the server's `Warning` headers, each once, as kubectl does.

use std::collections::HashSet;
use std::sync::{Arc, Mutex, PoisonError};

use bytes::Bytes;
use coracle_client::{Body, Client, Transport, TransportError};
use http::{Request, Response, header};

struct Printing {
    inner: Arc<dyn Transport>,
    print: Box<dyn Fn(&str) + Send + Sync>,
    printed: Mutex<HashSet<String>>,
}

/// Returns a client that passes each of the server's warnings to `print`, once.
pub fn with_warnings(client: &Client, print: Box<dyn Fn(&str) + Send + Sync>) -> Client {
    let transport = Printing { inner: client.transport().clone(), print, printed: Mutex::default() };
    Client::new(Arc::new(transport), crate::connection::USER_AGENT)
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
                (self.print)(&text);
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
