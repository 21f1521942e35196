//! A registry on loopback over the node's image store, for tools that can only push, such as Tilt and Skaffold.
//!
//! A pushed image lands in the store as `localhost:PORT/NAME`, where pods find it as they find a built one. No other image
//! is served. Docker sends no credentials that a user has not stored, so clients are told apart by the user of their socket.
//!
//! Source: OCI distribution specification 1.1, "Pull", "Push" and "Content Discovery".

mod access;
mod artifacts;
mod content;
mod lists;
mod protocol;
mod routes;

use std::convert::Infallible;
use std::sync::Arc;
use std::time::Duration;

use coracle_image::ImageStore;
use coracle_tasks::{Task, blocking};
use http::StatusCode;
use hyper::server::conn::http1;
use hyper_util::rt::TokioTimer;
use tokio::net::{TcpListener, TcpStream};
use tokio::task::JoinSet;

pub use crate::access::Listener;
use crate::content::Content;
use crate::protocol::Refusal;

const CONNECTIONS_MAX: usize = 128;
/// Other users have connections of their own, only to be told that they are refused.
const REFUSED_CONNECTIONS_MAX: usize = 8;
const ACCEPT_RETRY_DELAY: Duration = Duration::from_millis(100);
const SWEEP_INTERVAL: Duration = Duration::from_secs(600);

/// Serves until the future is dropped. Fails only at its start.
#[coracle_tasks::boxed]
pub async fn serve(listener: &Listener, images: ImageStore) -> std::io::Result<Infallible> {
    let socket = TcpListener::from_std(listener.socket.try_clone()?)?;
    let socket_v6 = listener.socket_v6.as_ref().map(|it| TcpListener::from_std(it.try_clone()?)).transpose()?;
    let content = Arc::new(Content::new(images, listener.port()));
    let mut sweeps = tokio::time::interval(SWEEP_INTERVAL);
    let mut admitted = JoinSet::new();
    let mut refused = JoinSet::new();
    loop {
        let accepted = tokio::select! {
            accepted = socket.accept(), if admitted.len() < CONNECTIONS_MAX => accepted,
            accepted = socket_v6.as_ref().unwrap_or(&socket).accept(), if admitted.len() < CONNECTIONS_MAX => accepted,
            Some(_) = admitted.join_next() => continue,
            Some(_) = refused.join_next() => continue,
            _ = sweeps.tick() => {
                blocking(|| content.sweep());
                continue;
            }
        };
        match accepted {
            Ok((stream, client)) if blocking(|| listener.admits(client)) => {
                Task::request("registry connection", respond(stream, Some(content.clone()))).spawn_in(&mut admitted);
            }
            Ok((stream, _)) if refused.len() < REFUSED_CONNECTIONS_MAX => {
                Task::request("registry connection", respond(stream, None)).spawn_in(&mut refused);
            }
            _ => tokio::time::sleep(ACCEPT_RETRY_DELAY).await,
        }
    }
}

/// A client that is refused has no `content`.
async fn respond(stream: TcpStream, content: Option<Arc<Content>>) {
    let handler = move |request: http::Request<hyper::body::Incoming>| {
        let content = content.clone().filter(|_| access::is_from_a_program(request.headers()));
        async move {
            let result = match content {
                Some(content) => routes::handle(&content, request).await,
                None => Err(Refusal::new(
                    StatusCode::FORBIDDEN,
                    "DENIED",
                    "only the cluster's owner and root may use this registry",
                )),
            };
            result.unwrap_or_else(Refusal::into_response)
        }
    };
    // An error means that the client went away. The timer closes connections that send no request.
    let _ = coracle_http::serve(http1::Builder::new().timer(TokioTimer::new()), stream, handler).await;
}
