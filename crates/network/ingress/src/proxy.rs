//! Forwards a request to an endpoint.

use std::error::Error;
use std::net::SocketAddr;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use bytes::Bytes;
use coracle_tasks::{Task, locked};
use http::header::{CONTENT_LENGTH, CONTENT_TYPE, HOST, TRANSFER_ENCODING};
use http::request::Parts;
use http::{HeaderValue, Request, Response, StatusCode, Version};
use http_body::Body as _;
use http_body_util::{Either, Full};
use hyper::body::Incoming;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;
use tokio::io::{AsyncRead, AsyncReadExt as _, AsyncWrite, AsyncWriteExt as _};

use crate::body::{self, LimitedBody};
use crate::deadline::Progress;
use crate::pool::{BoxError, Pool};
use crate::server::Connection;
use crate::table::{Backend, Table};
use crate::{headers, metrics};

const ATTEMPTS_MAX: usize = 3;
/// Time for new endpoints to arrive, once all known ones have failed.
const RETRY_DELAY: Duration = Duration::from_millis(200);
/// How long an endpoint that could not be connected to comes last. Its node stays Ready for a while after it has died.
const AVOID_TIME: Duration = Duration::from_secs(10);
const AVOIDED_MAX: usize = 256;
const TUNNEL_BUFFER_BYTES: usize = 8 << 10;

type ProxyResponse = Response<Either<LimitedBody, Full<Bytes>>>;

#[derive(Default)]
pub(crate) struct Proxy {
    table: Mutex<Arc<Table>>,
    /// Endpoints, with the time of their failure.
    avoided: Mutex<Vec<(SocketAddr, Instant)>>,
}

impl Proxy {
    /// Replaces the table. Connections and requests in flight are not affected.
    pub fn set_table(&self, table: Table) {
        *locked(&self.table) = Arc::new(table);
    }

    pub fn table(&self) -> Arc<Table> {
        locked(&self.table).clone()
    }

    pub async fn handle(&self, request: Request<Incoming>, connection: Arc<Connection>) -> ProxyResponse {
        let (started, client) = (Instant::now(), connection.peer.address);
        let logged = tracing::enabled!(target: "coracle_ingress::access", tracing::Level::DEBUG)
            .then(|| Box::new((request.method().clone(), request.uri().clone(), request.headers().get(HOST).cloned())));
        let response = self.forward(request, connection).await.unwrap_or_else(error_response);
        let (status, duration) = (response.status(), started.elapsed());
        metrics::record(status, duration);
        if let Some((method, uri, host)) = logged.as_deref() {
            tracing::debug!(
                target: "coracle_ingress::access",
                %client, %method, host = uri.host().or_else(|| host.as_ref()?.to_str().ok()), path = uri.path(),
                status = status.as_u16(), ?duration,
            );
        }
        response
    }

    async fn forward(
        &self,
        request: Request<Incoming>,
        connection: Arc<Connection>,
    ) -> Result<ProxyResponse, StatusCode> {
        let (mut head, body) = request.into_parts();
        let authority = headers::validate(&head)?;
        let host = authority.host().trim_end_matches('.').to_ascii_lowercase();
        let backend = self.table().route(&host, head.uri.path()).cloned().ok_or(StatusCode::NOT_FOUND)?;
        if body.size_hint().lower() > backend.limits.body_bytes_max {
            return Err(StatusCode::PAYLOAD_TOO_LARGE);
        }
        let upgrade = head.extensions.remove::<OnUpgrade>().filter(|_| headers::is_websocket(&head));
        let http2 = upgrade.is_none() && (backend.http2 || headers::is_grpc(&head));
        headers::rewrite(&mut head, &authority, &connection.peer, http2).map_err(|_| StatusCode::BAD_REQUEST)?;
        if upgrade.is_some() {
            headers::set_websocket(&mut head.headers);
        }
        let body = Some(body).filter(|body| !body.is_end_stream());
        if !http2 && body.is_some() && !head.headers.contains_key(CONTENT_LENGTH) {
            head.headers.insert(TRANSFER_ENCODING, HeaderValue::from_static("chunked"));
        }
        let progress = Progress::start(connection.deadline.clone(), backend.limits.timeout);
        let body = LimitedBody::new(body, backend.limits.body_bytes_max, &progress);
        let mut response = tokio::select! {
            biased;
            response = self.send(&connection.worker.pool, &host, backend, head, body, &progress) => response?,
            () = progress.request.expired() => return Err(StatusCode::GATEWAY_TIMEOUT),
        };
        progress.record();
        // The backend's version must not decide whether the client's connection is kept alive.
        *response.version_mut() = Version::HTTP_11;
        if response.headers().contains_key(TRANSFER_ENCODING) {
            response.headers_mut().remove(CONTENT_LENGTH);
        }
        headers::remove_hop_by_hop(response.headers_mut());
        if response.status() == StatusCode::SWITCHING_PROTOCOLS {
            let sides = [upgrade.ok_or(StatusCode::BAD_GATEWAY)?, hyper::upgrade::on(&mut response)];
            headers::set_websocket(response.headers_mut());
            Task::request("Ingress tunnel", tunnel(sides, progress.clone(), connection)).spawn();
        }
        Ok(response.map(|body| Either::Left(LimitedBody::new(Some(body), u64::MAX, &progress))))
    }

    fn avoid(&self, endpoint: SocketAddr) {
        let mut avoided = locked(&self.avoided);
        avoided.retain(|(other, _)| *other != endpoint);
        if avoided.len() < AVOIDED_MAX {
            avoided.push((endpoint, Instant::now()));
        }
    }

    /// Prefers endpoints that have failed neither this request nor a recent one.
    fn pick(&self, backend: &Backend, failed: &[SocketAddr]) -> Option<SocketAddr> {
        let suspects: Vec<SocketAddr> = {
            let mut avoided = locked(&self.avoided);
            avoided.retain(|(_, since)| since.elapsed() < AVOID_TIME);
            avoided.iter().map(|(endpoint, _)| endpoint).chain(failed).copied().collect()
        };
        [&suspects[..], failed, &[]].into_iter().find_map(|excluded| backend.pick(excluded))
    }

    /// Tries other endpoints if the request was not sent, or is safe to repeat.
    async fn send(
        &self,
        pool: &Arc<Pool>,
        host: &str,
        mut backend: Arc<Backend>,
        head: Parts,
        mut body: LimitedBody,
        progress: &Arc<Progress>,
    ) -> Result<Response<Incoming>, StatusCode> {
        let repeatable = head.method.is_safe() && body.is_end_stream();
        let mut failed = Vec::new();
        while failed.len() < ATTEMPTS_MAX {
            let endpoint = self.pick(&backend, &failed).ok_or(StatusCode::SERVICE_UNAVAILABLE)?;
            let failure = match pool.send(endpoint, Request::from_parts(head.clone(), body)).await {
                Ok(response) => return Ok(response),
                Err(failure) => *failure,
            };
            tracing::debug!(ingress = backend.ingress, %endpoint, error = ?failure.error, "failed to forward a request");
            if failure.is_unreachable {
                self.avoid(endpoint);
            }
            body = match failure.unsent {
                Some(request) => request.into_body(),
                None if repeatable => LimitedBody::new(None, 0, progress),
                None => return Err(status_of(&failure.error)),
            };
            failed.push(endpoint);
            if backend.endpoints.iter().all(|endpoint| failed.contains(endpoint)) {
                Box::pin(tokio::time::sleep(RETRY_DELAY)).await;
                backend = self.table().route(host, head.uri.path()).cloned().unwrap_or(backend);
            }
        }
        Err(StatusCode::BAD_GATEWAY)
    }
}

fn status_of(error: &BoxError) -> StatusCode {
    let mut causes = std::iter::successors(Some(&**error as &(dyn Error + 'static)), |&error| error.source());
    match causes.find_map(|cause| cause.downcast_ref()) {
        Some(body::Error::TooLarge) => StatusCode::PAYLOAD_TOO_LARGE,
        Some(body::Error::Stalled) => StatusCode::GATEWAY_TIMEOUT,
        Some(body::Error::Read(_)) => StatusCode::BAD_REQUEST,
        None => StatusCode::BAD_GATEWAY,
    }
}

fn error_response(status: StatusCode) -> ProxyResponse {
    let mut response = Response::new(Either::Right(Full::from(format!("{status}\n"))));
    *response.status_mut() = status;
    response.headers_mut().insert(CONTENT_TYPE, HeaderValue::from_static("text/plain"));
    response
}

/// Relays an upgraded connection, which counts against the connection limit until it ends.
async fn tunnel([client, backend]: [OnUpgrade; 2], progress: Arc<Progress>, _connection: Arc<Connection>) {
    let relay = async {
        let (client, backend) = tokio::try_join!(client, backend).ok()?;
        let (from_client, to_client) = tokio::io::split(TokioIo::new(client));
        let (from_backend, to_backend) = tokio::io::split(TokioIo::new(backend));
        tokio::try_join!(copy(from_client, to_backend, &progress), copy(from_backend, to_client, &progress)).ok()
    };
    tokio::select! {
        _ = relay => {}
        () = progress.request.expired() => {}
    }
}

async fn copy(
    mut from: impl AsyncRead + Unpin,
    mut to: impl AsyncWrite + Unpin,
    progress: &Progress,
) -> std::io::Result<()> {
    let mut buffer = vec![0; TUNNEL_BUFFER_BYTES];
    loop {
        let length = from.read(&mut buffer).await?;
        if length == 0 {
            return to.shutdown().await;
        }
        to.write_all(&buffer[..length]).await?;
        to.flush().await?;
        progress.record();
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::table::Limits;

    #[test]
    fn an_unreachable_endpoint_comes_last() {
        let [dead, live] = [1, 2].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let limits = Limits { timeout: Duration::ZERO, body_bytes_max: 0 };
        let backend =
            Backend { ingress: String::new(), endpoints: vec![dead, live], http2: false, limits, next: 0.into() };
        let proxy = Proxy::default();
        proxy.avoid(dead);
        assert_eq!([&[][..], &[], &[live]].map(|failed| proxy.pick(&backend, failed)), [live, live, dead].map(Some));
    }
}
