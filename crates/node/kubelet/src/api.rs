//! The kubelet's HTTP API, served over TLS or over an in-process pipe.

mod access;
pub(crate) mod backup;
mod configz;
mod exec;
pub(crate) mod health;
pub(crate) mod images;
mod logs;
mod metrics;
mod node_logs;
mod run_once;
mod start_failures;
mod stats;

use std::net::SocketAddr;
use std::sync::Arc;

use bytes::Bytes;
use coracle_client::{Body, full_body};
use coracle_fair_share::{Activity, Pool};
use coracle_pki::CertificateInfo;
use http::{Method, Request, Response, StatusCode};
use hyper::body::Incoming;
use hyper_util::rt::TokioTimer;
use rustls::pki_types::CertificateDer;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::{Notify, watch};
use tokio_rustls::TlsAcceptor;

use crate::context::Ctx;
use crate::error::IoContext;
use crate::{Config, Error, Result, ServingTls};
pub(crate) use stats::{CpuSamples, node_working_set};

/// The buffer size of an in-process connection.
pub(crate) const PIPE_BYTES: usize = 256 << 10;
/// The common name of the API server's client certificate.
const API_SERVER_USER: &str = "kube-apiserver-kubelet-client";
const ADMIN_GROUP: &str = "system:masters";
/// The timeout of the TLS handshake.
const HANDSHAKE_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);
/// The timeout for a request's headers, measured from the previous response. Source: `ListenAndServeKubeletServer`.
const IDLE_TIME_MAX: std::time::Duration = std::time::Duration::from_secs(90);
/// The limit of concurrent TCP connections. Any pod can reach the port.
const CONNECTIONS_MAX: u64 = 2000;

/// A bidirectional byte stream.
pub trait BoxIo: AsyncRead + AsyncWrite + Send + Unpin + 'static {}
impl<T: AsyncRead + AsyncWrite + Send + Unpin + 'static> BoxIo for T {}

/// The client of a connection.
#[derive(Debug, Clone)]
pub(crate) enum Peer {
    /// An API server, identified by its certificate or by being in this process.
    ApiServer,
    /// Any other client, with the user of its certificate if it sent one.
    Other(Option<Arc<coracle_json::Value>>),
}

pub(crate) struct Listener {
    tcp: TcpListener,
    tls: watch::Sender<Arc<rustls::ServerConfig>>,
}

pub(crate) fn listen(socket: &std::net::TcpListener, tls: &ServingTls, config: &Config) -> Result<Listener> {
    let tcp = socket.set_nonblocking(true).and_then(|()| socket.try_clone()).and_then(TcpListener::from_std);
    let tcp = tcp.context(|| "listen on the kubelet's port".to_owned())?;
    Ok(Listener { tcp, tls: watch::Sender::new(Arc::new(server_config(tls, config)?)) })
}

pub(crate) fn server_config(tls: &ServingTls, settings: &Config) -> Result<rustls::ServerConfig> {
    let failed = |action: &str, error: &dyn std::fmt::Display| Error::message(format!("{action}: {error}"));
    let identity = coracle_tls::identity(&tls.cert_chain_pem, &tls.key_pem)
        .map_err(|error| failed("use the serving certificate", &error))?;
    if let Some(obstacle) = coracle_tls::tls12_obstacle(&settings.tls_provider, &identity) {
        tracing::warn!("the kubelet's API: {obstacle}");
    }
    let verifier = coracle_tls::ClientVerifier::new(coracle_tls::certificates(&tls.client_ca_pem))
        .ok_or_else(|| failed("use the client CA", &"no certificate in the PEM text"))?;
    let mut config = rustls::ServerConfig::builder_with_provider(settings.tls_provider.clone())
        .with_safe_default_protocol_versions()
        .map_err(|error| failed("set up TLS", &error))?
        .with_client_cert_verifier(Arc::new(verifier))
        .with_cert_resolver(coracle_tls::single(identity));
    config.alpn_protocols = vec![b"http/1.1".to_vec()];
    Ok(config)
}

impl Listener {
    /// Returns the TLS configuration of new connections, for replacing it.
    pub(crate) fn tls(&self) -> watch::Sender<Arc<rustls::ServerConfig>> {
        self.tls.clone()
    }

    pub(crate) fn local_address(&self) -> Option<SocketAddr> {
        self.tcp.local_addr().ok()
    }

    pub(crate) async fn serve(self, ctx: Ctx) {
        let work = |tcp: TcpStream, activity: Arc<Activity>| {
            let tls = TlsAcceptor::from(self.tls.borrow().clone());
            let ctx = ctx.clone();
            async move {
                let Ok(Ok(stream)) = tokio::time::timeout(HANDSHAKE_WAIT_MAX, tls.accept(tcp)).await else { return };
                let peer = peer_of(stream.get_ref().1.peer_certificates().and_then(|chain| chain.first()));
                // Clients without a certificate yield first.
                let _busy = (!matches!(peer, Peer::Other(None))).then(|| activity.busy());
                serve(ctx, stream, peer).await;
            }
        };
        accept(&self.tcp, CONNECTIONS_MAX, work).await;
    }
}

/// Serves up to `connections_max` connections at once, shared fairly among the clients' addresses.
async fn accept<F>(listener: &TcpListener, connections_max: u64, work: impl Fn(TcpStream, Arc<Activity>) -> F)
where
    F: Future<Output = ()> + Send + 'static,
{
    let pool = Pool::new(connections_max);
    loop {
        let Ok((tcp, client)) = listener.accept().await else {
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
            continue;
        };
        let revoked = Arc::new(Notify::new());
        let notify = revoked.clone();
        let activity = Activity::new(move || notify.notify_one());
        let Some(lease) = pool.take(&client.ip().to_string(), activity.clone()) else { continue };

        // Otherwise the end of a response can wait for a delayed ACK.
        let _ = tcp.set_nodelay(true);
        let work = work(tcp, activity);
        coracle_tasks::Task::request("kubelet connection", async move {
            tokio::select! {
                () = work => {}
                () = revoked.notified() => {}
            }
            drop(lease);
        })
        .spawn();
    }
}

fn peer_of(certificate: Option<&CertificateDer<'_>>) -> Peer {
    let Some(info) = certificate.and_then(|certificate| CertificateInfo::from_der(certificate).ok()) else {
        return Peer::Other(None);
    };
    if info.common_name == API_SERVER_USER || info.organizations.iter().any(|group| group == ADMIN_GROUP) {
        return Peer::ApiServer;
    }
    Peer::Other(Some(Arc::new(access::user_of(&info))))
}

/// Serves one connection until it closes.
pub(crate) async fn serve(ctx: Ctx, io: impl BoxIo, peer: Peer) {
    let respond = move |request: Request<Incoming>| {
        let ctx = ctx.clone();
        let peer = peer.clone();
        async move { handle(&ctx, request, &peer).await }
    };
    let mut builder = hyper::server::conn::http1::Builder::new();
    builder.timer(TokioTimer::new()).header_read_timeout(IDLE_TIME_MAX);
    if let Err(error) = coracle_http::serve(&builder, io, respond).await {
        tracing::debug!(%error, "kubelet API connection failed");
    }
}

/// Returns a plain-text response.
pub(crate) fn text(status: StatusCode, message: impl Into<String>) -> Response<Body> {
    let mut response = Response::new(full_body(Bytes::from(message.into())));
    *response.status_mut() = status;
    let kind = http::HeaderValue::from_static("text/plain; charset=utf-8");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

pub(crate) fn json(value: &coracle_json::Value) -> Response<Body> {
    let mut response = Response::new(full_body(Bytes::from(value.to_string())));
    let kind = http::HeaderValue::from_static("application/json");
    response.headers_mut().insert(http::header::CONTENT_TYPE, kind);
    response
}

async fn handle(ctx: &Ctx, request: Request<Incoming>, peer: &Peer) -> Response<Body> {
    let path = request.uri().path().to_owned();
    let parts: Vec<&str> = path.trim_matches('/').split('/').collect();
    // A node has no rights on another's kubelet. What it may read here depends on its pods.
    if let (["images", ..], &Method::GET, Peer::Other(Some(user))) = (parts.as_slice(), request.method(), peer)
        && let Some(node) = images::node_of(user)
    {
        return images::serve(ctx, Some(node), request.uri()).await;
    }
    if let Peer::Other(user) = peer
        && let Err((status, message)) =
            access::check(ctx, user.as_deref(), request.method(), &path, request.headers()).await
    {
        return text(status, message);
    }
    let is_read = matches!(*request.method(), Method::GET | Method::HEAD);
    match parts.as_slice() {
        ["exec", namespace, pod, container] => {
            exec::remote_command(ctx, exec::Verb::Exec, [namespace, pod, container], "", request).await
        }
        ["exec", namespace, pod, uid, container] => {
            exec::remote_command(ctx, exec::Verb::Exec, [namespace, pod, container], uid, request).await
        }
        ["attach", namespace, pod, container] => {
            exec::remote_command(ctx, exec::Verb::Attach, [namespace, pod, container], "", request).await
        }
        ["attach", namespace, pod, uid, container] => {
            exec::remote_command(ctx, exec::Verb::Attach, [namespace, pod, container], uid, request).await
        }
        ["portForward", namespace, pod] => exec::forward_ports(ctx, [namespace, pod], "", request),
        ["portForward", namespace, pod, uid] => exec::forward_ports(ctx, [namespace, pod], uid, request),
        ["backup"] if request.method() == Method::POST => {
            backup::serve(ctx, ctx.config.exporter.clone(), request).await
        }
        ["upgrade"] if request.method() == Method::POST => {
            backup::serve(ctx, ctx.config.upgrader.clone(), request).await
        }
        ["images", ..] if is_read => images::serve(ctx, None, request.uri()).await,
        ["healthz", rest @ ..] => {
            let query = request.uri().query().unwrap_or_default();
            health::serve(ctx.config.self_test.as_deref(), rest, query).await
        }
        ["pods"] if is_read => pods(ctx),
        ["containerLogs", namespace, pod, container] if is_read => {
            let query = request.uri().query().unwrap_or_default();
            let served = logs::serve(ctx, namespace, pod, container, query).await;
            served.unwrap_or_else(|(status, message)| text(status, message))
        }
        ["stats", "summary"] if is_read => stats::summary(ctx, request.uri().query().unwrap_or_default()).await,
        ["configz"] if is_read => json(&configz::describe(&ctx.config)),
        ["metrics", rest @ ..] if is_read => metrics::serve(ctx, rest).await,
        ["logs", ..] if !ctx.config.serves_host_logs => {
            text(StatusCode::METHOD_NOT_ALLOWED, "logs endpoint is disabled.\n")
        }
        ["logs", ..] if is_read => node_logs::serve(request.uri(), request.headers()).await,
        _ => text(StatusCode::NOT_FOUND, "404 page not found\n"),
    }
}

fn pods(ctx: &Ctx) -> Response<Body> {
    let snapshots = ctx.workers.snapshots();
    let items = snapshots.into_values().filter_map(|snapshot| {
        let mut pod = snapshot.pod?.as_ref().clone();
        pod.status = snapshot.status.map(|status| status.as_ref().clone());
        coracle_json::to_value(pod).ok()
    });
    let items: Vec<coracle_json::Value> = items.collect();
    json(&coracle_json::json!({"kind": "PodList", "apiVersion": "v1", "metadata": {}, "items": items}))
}

/// Returns the decoded values of a query parameter.
pub(crate) fn query_all(query: &str, name: &str) -> Vec<String> {
    let pairs = query.split('&').filter_map(|pair| {
        let (key, value) = pair.split_once('=').unwrap_or((pair, ""));
        (decoded(key) == name).then(|| decoded(value))
    });
    pairs.collect()
}

pub(crate) fn query_first(query: &str, name: &str) -> Option<String> {
    query_all(query, name).into_iter().next().filter(|value| !value.is_empty())
}

/// Parses a boolean query parameter as upstream does.
pub(crate) fn query_flag(query: &str, name: &str) -> bool {
    query_first(query, name).is_some_and(|value| !matches!(value.as_str(), "0" | "false" | "False" | "f"))
}

fn decoded(text: &str) -> String {
    let bytes = text.as_bytes();
    let mut out = Vec::with_capacity(bytes.len());
    let mut at = 0;
    while let Some(&byte) = bytes.get(at) {
        let hex = text.get(at + 1..at + 3).and_then(|hex| u8::from_str_radix(hex, 16).ok());
        match (byte, hex) {
            (b'%', Some(value)) => {
                out.push(value);
                at += 3;
                continue;
            }
            (b'+', _) => out.push(b' '),
            (other, _) => out.push(other),
        }
        at += 1;
    }
    String::from_utf8_lossy(&out).into_owned()
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt};

    use super::*;

    #[tokio::test]
    async fn an_idle_connection_yields_to_a_new_one() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let address = listener.local_addr().expect("address");
        let work = |mut tcp: TcpStream, _: Arc<Activity>| async move {
            tcp.write_u8(1).await.expect("sent");
            let _ = tcp.read_u8().await;
        };
        tokio::spawn(async move { accept(&listener, 2, work).await });
        let mut clients = Vec::new();
        for _ in 0..3 {
            let mut client = TcpStream::connect(address).await.expect("connected");
            client.read_u8().await.expect("served");
            clients.push(client);
        }
        assert!(clients[0].read_u8().await.is_err());
    }

    #[test]
    fn queries_are_decoded() {
        let query = "command=sh&command=-c&command=echo%20a%2Bb+c&tty=1&input=0&bad=%zz%";
        assert_eq!(query_all(query, "command"), ["sh", "-c", "echo a+b c"]);
        assert!(query_flag(query, "tty") && !query_flag(query, "input") && !query_flag(query, "none"));
        assert_eq!(query_first(query, "bad").as_deref(), Some("%zz%"));
    }
}
