//! Accepts clients' connections.

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coracle_tasks::{Task, warn_limited};
use hyper_util::rt::{TokioExecutor, TokioIo};
use hyper_util::server::conn::auto;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::deadline::Deadline;
use crate::headers::Peer;
use crate::proxy::Proxy;
use crate::worker::Worker;

/// Time for the TLS handshake and the head of the first request.
pub(crate) const HEAD_TIMEOUT: Duration = Duration::from_secs(30);
/// Per port. Further clients wait in the listen backlog.
const CONNECTIONS_MAX: usize = 4096;
const HEAD_BYTES_MAX: u32 = 64 << 10;
const STREAMS_MAX: u32 = 128;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);

/// What the requests of a connection share.
pub(crate) struct Connection {
    pub peer: Peer,
    pub deadline: Arc<Deadline>,
    pub worker: Arc<Worker>,
    _permit: OwnedSemaphorePermit,
}

#[derive(Clone)]
pub(crate) struct Server {
    pub proxy: Arc<Proxy>,
    pub tls: Option<TlsAcceptor>,
    pub head_timeout: Duration,
    /// Closes the port, and each connection once its requests are complete.
    pub stop: CancellationToken,
}

impl Server {
    /// Hands the connections to the workers in turn.
    pub async fn run(self, listener: TcpListener, workers: Vec<Arc<Worker>>) {
        let permits = Arc::new(Semaphore::new(CONNECTIONS_MAX));
        let accept = async {
            for worker in workers.iter().cycle() {
                let Ok(permit) = permits.clone().acquire_owned().await else { return };
                match self.accept(&listener).await {
                    Ok((stream, peer)) => {
                        let deadline = Arc::new(Deadline::after(self.head_timeout));
                        let connection = Connection { peer, deadline, worker: worker.clone(), _permit: permit };
                        // Polling a token takes its lock, so each connection gets its own.
                        let server = Server { stop: self.stop.child_token(), ..self.clone() };
                        Task::request("Ingress connection", server.serve(stream, connection)).spawn_on(&worker.runtime);
                    }
                    Err(error) => {
                        warn_limited!(%error, "failed to accept a connection");
                        tokio::time::sleep(ACCEPT_RETRY_DELAY).await;
                    }
                }
            }
        };
        self.stop.run_until_cancelled(accept).await;
    }

    async fn accept(&self, listener: &TcpListener) -> std::io::Result<(std::net::TcpStream, Peer)> {
        let (stream, address) = listener.accept().await?;
        stream.set_nodelay(true)?;
        let peer =
            Peer::new(address, stream.local_addr()?.port(), self.tls.is_some()).map_err(std::io::Error::other)?;
        Ok((stream.into_std()?, peer))
    }

    async fn serve(self, stream: std::net::TcpStream, connection: Connection) {
        let stream = match TcpStream::from_std(stream) {
            Ok(stream) => stream,
            Err(error) => return tracing::debug!(%error, "failed to accept a connection"),
        };
        let deadline = connection.deadline.clone();
        let serve = async {
            let Some(tls) = &self.tls else { return self.serve_http(stream, connection).await };
            match tls.accept(stream).await {
                Ok(stream) => self.serve_http(stream, connection).await,
                Err(error) => tracing::debug!(%error, client = %connection.peer.address, "TLS handshake failed"),
            }
        };
        tokio::select! {
            () = serve => {}
            () = deadline.expired() => {}
        }
    }

    async fn serve_http(&self, stream: impl AsyncRead + AsyncWrite + Unpin + Send + 'static, connection: Connection) {
        let (proxy, connection) = (self.proxy.clone(), Arc::new(connection));
        let service = hyper::service::service_fn(move |request| {
            let (proxy, connection) = (proxy.clone(), connection.clone());
            async move { Ok::<_, Infallible>(proxy.handle(request, connection).await) }
        });
        let mut builder = auto::Builder::new(TokioExecutor::new());
        builder.http1().max_buf_size(HEAD_BYTES_MAX as usize).writev(false);
        builder.http2().max_header_list_size(HEAD_BYTES_MAX).max_concurrent_streams(STREAMS_MAX);
        let mut serving = std::pin::pin!(builder.serve_connection_with_upgrades(TokioIo::new(stream), service));
        let result = tokio::select! {
            result = serving.as_mut() => result,
            () = self.stop.cancelled() => {
                serving.as_mut().graceful_shutdown();
                serving.await
            }
        };
        if let Err(error) = result {
            tracing::debug!(%error, "client connection failed");
        }
    }
}

/// Returns an acceptor that takes certificates from the proxy's current table.
pub(crate) fn tls_acceptor(proxy: &Arc<Proxy>) -> TlsAcceptor {
    let mut config =
        rustls::ServerConfig::builder_with_provider(Arc::new(rustls::crypto::aws_lc_rs::default_provider()))
            .with_safe_default_protocol_versions()
            .expect("the default provider supports the default versions")
            .with_no_client_auth()
            .with_cert_resolver(proxy.clone());
    config.alpn_protocols = vec![b"h2".to_vec(), b"http/1.1".to_vec()];
    Arc::new(config).into()
}

impl ResolvesServerCert for Proxy {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        self.table().certificate(hello.server_name().unwrap_or_default())
    }
}

impl std::fmt::Debug for Proxy {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Proxy").finish_non_exhaustive()
    }
}
