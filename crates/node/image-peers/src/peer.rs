//! The client of another node's image routes.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use coracle_client::{Body, Client, ClientConfig};
use coracle_image::{BlobSource, Chunks, Digest, Error, Result};
use futures::future::BoxFuture;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use http::StatusCode;
use http_body_util::BodyExt as _;
use serde::de::DeserializeOwned;

use crate::choice::Offer;

const RESPONSE_TIMEOUT: Duration = Duration::from_secs(60);
/// The limit of a document, and of the text of an error.
const MESSAGE_BYTES_MAX: usize = 4096;

/// Another node, as a source of one image.
pub(crate) struct Peer {
    pub node: String,
    client: Client,
    /// What precedes `/images` in paths.
    prefix: String,
    /// Names the image, and the pod that entitles the caller to it.
    query: String,
}

impl Peer {
    pub fn new(node: &str, client: Client, prefix: String) -> Self {
        Self { node: node.to_owned(), client, prefix, query: String::new() }
    }

    /// Returns the client of a kubelet that must have a certificate for `server_name`. It connects at each request.
    pub fn connect(node: &str, socket: SocketAddr, server_name: &str, credentials: &ClientConfig) -> Result<Self> {
        let config = ClientConfig {
            server: format!("https://{socket}"),
            fallback_servers: Default::default(),
            tls_server_name: Some(server_name.to_owned()),
            ..credentials.clone()
        };
        let client = Client::connect(config, "coracle-images").map_err(|error| Error::Config(error.to_string()))?;
        Ok(Self::new(node, client, String::new()))
    }

    /// `pod` is `NAMESPACE/NAME`, or empty for an administrator.
    pub fn with_image(self, image: &str, pod: &str) -> Self {
        let query =
            form_urlencoded::Serializer::new(String::new()).extend_pairs([("image", image), ("pod", pod)]).finish();
        Self { query, ..self }
    }

    /// Returns what the image's name means on that node, or `None` if it has nothing for this caller.
    pub async fn offer(&self) -> Result<Option<Offer>> {
        self.document(&format!("name?{}", self.query)).await
    }

    /// Returns the JSON at a path below `/images`, or `None` if that is not found.
    pub async fn document<T: DeserializeOwned>(&self, path: &str) -> Result<Option<T>> {
        let content = match self.get(path).await {
            Err(Error::NotFound(_)) => return Ok(None),
            body => message(body?).await,
        };
        let document = coracle_json::from_slice(&content);
        document.map(Some).map_err(|_| Error::Registry(format!("node {} sent an invalid response", self.node)))
    }

    /// Requests a path below `/images`. Fails unless the response is a success.
    pub async fn get(&self, path: &str) -> Result<Body> {
        // The text may come from a worker, and is shown in terminals.
        let describe = |text: &str| format!("node {}: {}", self.node, text.trim().replace(char::is_control, " "));
        let request = http::Request::get(format!("{}/images/{path}", self.prefix)).body(Bytes::new());
        let request = request.map_err(|error| Error::InvalidReference(describe(&error.to_string())))?;
        let response = match tokio::time::timeout(RESPONSE_TIMEOUT, self.client.transport().send(request)).await {
            Ok(response) => response.map_err(|error| describe(&coracle_client::Error::from(error).with_causes())),
            Err(_) => Err(describe("it does not respond")),
        };
        let (head, body) = response.map_err(Error::Registry)?.into_parts();
        if head.status.is_success() {
            return Ok(body);
        }
        let text = describe(&format!("{}: {}", head.status, String::from_utf8_lossy(&message(body).await)));
        Err(if head.status == StatusCode::NOT_FOUND { Error::NotFound(text) } else { Error::Registry(text) })
    }
}

impl BlobSource for Peer {
    fn open<'a>(&'a self, digest: &'a Digest, offset: u64) -> BoxFuture<'a, Result<Chunks>> {
        let open = async move {
            let body = self.get(&format!("blobs/{digest}?{}&offset={offset}", self.query)).await?;
            let interrupted = |error| Error::Registry(format!("the transfer was interrupted: {error}"));
            Ok(body.into_data_stream().map_err(interrupted).boxed())
        };
        open.boxed()
    }
}

/// Reads a short body. One that is long, slow or broken is cut off.
async fn message(mut body: Body) -> Vec<u8> {
    let mut content = Vec::new();
    let deadline = tokio::time::Instant::now() + RESPONSE_TIMEOUT;
    while content.len() < MESSAGE_BYTES_MAX
        && let Ok(Some(Ok(frame))) = tokio::time::timeout_at(deadline, body.frame()).await
    {
        content.extend_from_slice(&frame.into_data().unwrap_or_default());
    }
    content.truncate(MESSAGE_BYTES_MAX);
    content
}
