//! Serves the names and the blobs of this node's images.

use std::collections::BTreeMap;
use std::io::{Seek as _, SeekFrom};
use std::sync::{Arc, Mutex};

use coracle_api_types::k8s_openapi::api::core::v1::Pod;
use coracle_client::{Api, Body, BoxError, Client, ListParams, full_body};
use coracle_image::{Digest, ImageRecord, ImageStore};
use coracle_tasks::{blocking, locked};
use futures::StreamExt as _;
use http::{Response, StatusCode, Uri};
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Frame;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_util::io::ReaderStream;

use crate::access::entitles;
use crate::choice::Offer;
use crate::{Caller, EngineImages, Exchange};

const CHUNK_BYTES: usize = 128 << 10;
/// The blobs that one caller may be receiving at a time.
const TRANSFERS_MAX: usize = 32;

/// The status and the message of a refusal.
pub(crate) type Refusal = (StatusCode, String);

/// The parameters of a request.
pub(crate) struct Query(BTreeMap<String, String>);

/// The routes below `/images` of a kubelet.
pub struct Server {
    images: ImageStore,
    engine: Option<Arc<EngineImages>>,
    /// Reads pods. `None` on a worker, whose names mean nothing to other nodes.
    pods: Option<Client>,
    /// `None` if pulls are not shared.
    exchange: Option<Arc<Exchange>>,
    transfers: Mutex<BTreeMap<Caller, Arc<Semaphore>>>,
}

impl Server {
    /// `pods` is the client of a control plane's node. Without it, only administrators are served by name.
    #[must_use]
    pub fn new(images: ImageStore, pods: Option<Client>, exchange: Option<Arc<Exchange>>) -> Self {
        Self { images, engine: None, pods, exchange, transfers: Mutex::default() }
    }

    /// Also serves the images of the user's engine. They come straight from its store, because a node waits only briefly.
    #[must_use]
    pub fn with_engine(self, engine: Option<Arc<EngineImages>>) -> Self {
        Self { engine, ..self }
    }

    /// Responds to a `GET`. `is_public` takes a name and an ID, and says whether pods need no pull secret for that image.
    pub async fn respond(
        &self,
        caller: &Caller,
        uri: &Uri,
        is_public: &(dyn Fn(&str, &str) -> bool + Sync),
    ) -> Response<Body> {
        let query = Query(form_urlencoded::parse(uri.query().unwrap_or_default().as_bytes()).into_owned().collect());
        let result = self.route(caller, uri.path().trim_start_matches("/images/"), &query, is_public).await;
        let (status, body) =
            result.map_or_else(|(status, text)| (status, full_body(text)), |body| (StatusCode::OK, body));
        let mut response = Response::new(body);
        *response.status_mut() = status;
        response
    }

    async fn route(
        &self,
        caller: &Caller,
        path: &str,
        query: &Query,
        is_public: &(dyn Fn(&str, &str) -> bool + Sync),
    ) -> Result<Body, Refusal> {
        let image = || self.find(caller, query.text("image"), query.text("pod"), is_public);
        match (path, path.strip_prefix("blobs/"), &self.exchange) {
            ("name", ..) => {
                let (store, image) = image().await?;
                self.engine.iter().for_each(|engine| engine.request(query.text("image")));
                Self::offer(&store, &image)
            }
            (_, Some(digest), _) => self.blob(caller, &image().await?, digest, query.number("offset")?),
            ("peers", _, Some(exchange)) => exchange.serve_peers(caller, query).await,
            ("layers", _, Some(exchange)) => {
                let permit = self.permit(caller)?;
                Ok(holding(exchange.serve_layer(query).await?, permit))
            }
            _ => Err(not_found()),
        }
    }

    /// Returns an image that a command has put here, and that the caller may read. Others seem not to exist.
    async fn find(
        &self,
        caller: &Caller,
        name: &str,
        pod: &str,
        is_public: &(dyn Fn(&str, &str) -> bool + Sync),
    ) -> Result<(ImageStore, ImageRecord), Refusal> {
        // Running or tagging an image pins it too, even one that a pod's secret has pulled.
        let own = || self.images.find(name).filter(|image| image.pinned && is_public(name, image.id.as_str()));
        let of_engine = || self.engine.as_ref()?.find(name);
        let image = blocking(|| of_engine().or_else(|| Some((self.images.clone(), self.images.repaired(own()?)))));
        let (Some(image), Caller::Node(node)) = (image.clone(), caller) else { return image.ok_or_else(not_found) };
        let is_name =
            |text: &str| !text.is_empty() && text.bytes().all(|it| it.is_ascii_alphanumeric() || b"-.".contains(&it));
        let pod = pod.split_once('/').filter(|(namespace, pod)| is_name(namespace) && is_name(pod));
        let (client, (namespace, pod)) = self.pods.as_ref().zip(pod).ok_or_else(not_found)?;
        // A node may list all pods, but get only its own.
        let by_name = ListParams::default().fields(&format!("metadata.name={pod}"));
        let pods = Api::<Pod>::namespaced(client, namespace).list(&by_name).await;
        let pods = pods.map_err(|error| (StatusCode::SERVICE_UNAVAILABLE, format!("read the pod: {error}")))?;
        if pods.items.iter().any(|pod| entitles(pod, node, name)) { Ok(image) } else { Err(not_found()) }
    }

    fn offer(store: &ImageStore, image: &ImageRecord) -> Result<Body, Refusal> {
        // An image of release 0.1.0 has no archives. The caller goes on to the registry. A damaged image is offered, so
        // that the caller reports the damage and does not pull another image of that name.
        if !blocking(|| store.has_archives(image)) {
            return Err(not_found());
        }
        let offer = blocking(|| Offer::of(store, image)).map_err(internal)?;
        coracle_json::to_vec(&offer).map(full_body).map_err(internal)
    }

    fn blob(
        &self,
        caller: &Caller,
        (store, image): &(ImageStore, ImageRecord),
        digest: &str,
        offset: u64,
    ) -> Result<Body, Refusal> {
        let digest = Digest::parse(digest).map_err(|_| (StatusCode::BAD_REQUEST, "invalid digest".to_owned()))?;
        let mut file = match blocking(|| store.open_blob_of(image, &digest)) {
            Err(coracle_image::Error::NotFound(_)) => return Err(not_found()),
            result => result.map_err(internal)?,
        };
        file.seek(SeekFrom::Start(offset)).map_err(internal)?;
        let permit = self.permit(caller)?;
        let chunks = ReaderStream::with_capacity(tokio::fs::File::from_std(file), CHUNK_BYTES);
        let frames = chunks.map(|chunk| chunk.map(Frame::data).map_err(BoxError::from));
        Ok(holding(StreamBody::new(frames).boxed_unsync(), permit))
    }

    fn permit(&self, caller: &Caller) -> Result<OwnedSemaphorePermit, Refusal> {
        let mut transfers = locked(&self.transfers);
        transfers.retain(|_, permits| Arc::strong_count(permits) > 1);
        let permits = transfers.entry(caller.clone()).or_insert_with(|| Arc::new(Semaphore::new(TRANSFERS_MAX)));
        let permit = permits.clone().try_acquire_owned();
        permit.map_err(|_| (StatusCode::TOO_MANY_REQUESTS, "too many transfers at once".to_owned()))
    }
}

impl Query {
    /// Returns an empty text for a parameter that is missing.
    pub fn text(&self, name: &str) -> &str {
        self.0.get(name).map_or("", String::as_str)
    }

    /// Returns 0 for a parameter that is missing.
    pub fn number(&self, name: &str) -> Result<u64, Refusal> {
        let number = if self.text(name).is_empty() { Ok(0) } else { self.text(name).parse() };
        number.map_err(|_| (StatusCode::BAD_REQUEST, format!("invalid {name}")))
    }
}

/// Keeps a permit until the body has been sent.
fn holding(body: Body, permit: OwnedSemaphorePermit) -> Body {
    let body = body.map_frame(move |frame| {
        let _held = &permit;
        frame
    });
    body.boxed_unsync()
}

pub(crate) fn not_found() -> Refusal {
    (StatusCode::NOT_FOUND, "no such image or blob".to_owned())
}

pub(crate) fn internal(error: impl std::fmt::Display) -> Refusal {
    (StatusCode::INTERNAL_SERVER_ERROR, error.to_string())
}
