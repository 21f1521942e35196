//! Serves watches and logs over WebSocket, for clients that cannot read a streaming body.
//! Source: `k8s.io/apiserver/pkg/endpoints/handlers/watch.go`, `k8s.io/apimachinery/pkg/util/httpstream/wsstream`.

use base64::Engine as _;
use bytes::{Bytes, BytesMut};
use coracle_api_meta::Status;
use coracle_client::{Body, BoxError};
use coracle_streams::ws::{Message, Reader, Role, Writer};
use coracle_streams::{UpgradeKind, accept_messages, is_upgrade};
use coracle_tasks::Task;
use http::{HeaderMap, Request, StatusCode};
use http_body_util::BodyExt;
use hyper::upgrade::OnUpgrade;
use hyper_util::rt::TokioIo;

use super::Ctx;
use crate::request::Reply;

/// Subprotocols for byte streams. Without one, bytes are sent unencoded.
const BINARY_PROTOCOLS: [&str; 2] = ["binary.k8s.io", "base64.binary.k8s.io"];
/// A larger event ends the watch.
const EVENT_BYTES_MAX: usize = 16 << 20;

/// A pending upgrade of a watch or log request.
pub(super) struct WebSocketUpgrade {
    client: OnUpgrade,
    headers: HeaderMap,
    watch: bool,
}

impl WebSocketUpgrade {
    /// Takes the WebSocket upgrade out of a watch or log request, if it has one.
    pub(super) fn take(ctx: &Ctx, request: &mut Request<Body>) -> Option<Self> {
        let watch = ctx.info.is_resource && ctx.info.verb == "watch";
        let log = ctx.info.is_resource && ctx.info.verb == "get" && ctx.info.subresource == "log";
        if !(watch || log) || is_upgrade(request.headers()) != Some(UpgradeKind::WebSocket) {
            return None;
        }
        let client = hyper::upgrade::on(&mut *request);
        request.headers_mut().remove(http::header::UPGRADE);
        request.headers_mut().remove(http::header::CONNECTION);
        Some(Self { client, headers: ctx.headers.clone(), watch })
    }

    /// Switches protocols and sends the body of `response` as messages. Error responses are returned unchanged.
    pub(super) fn switch(self, ctx: &Ctx, result: Reply) -> Result<Reply, Status> {
        if result.status() != StatusCode::OK {
            return Ok(result);
        }
        let supported = if self.watch { &[][..] } else { &BINARY_PROTOCOLS[..] };
        let (response, protocol) =
            accept_messages(&self.headers, supported).map_err(|error| Status::bad_request(error.to_string()))?;
        let stopping = ctx.server.stopping.clone();
        let client = self.client;
        let lines = self.watch;
        let text = protocol == "base64.binary.k8s.io";
        Task::request("API watch", async move {
            let Ok(io) = client.await else { return };
            let (from, to) = tokio::io::split(TokioIo::new(io));
            let mut to = Writer::new(to, Role::Server);
            tokio::select! {
                sent = send(result.into_body(), &mut to, lines, text) => {
                    if sent.is_ok() {
                        // On error the client is already gone.
                        let _ = to.close().await;
                    }
                }
                () = until_closed(Reader::new(from, Role::Server)) => {}
                () = stopping.cancelled() => {}
            }
        })
        .spawn();
        Ok(response)
    }
}

/// Discards the client's messages until it closes the connection.
async fn until_closed(mut from: Reader) {
    while let Ok(Some(message)) = from.next().await {
        if matches!(message, Message::Close) {
            return;
        }
    }
}

async fn send(mut body: Body, to: &mut Writer, lines: bool, text: bool) -> Result<(), BoxError> {
    let mut rest = BytesMut::new();
    while let Some(frame) = body.frame().await {
        let Ok(chunk) = frame?.into_data() else { continue };
        if lines {
            rest.extend_from_slice(&chunk);
            while let Some(end) = rest.iter().position(|byte| *byte == b'\n') {
                to.text(&[&rest.split_to(end + 1)]).await?;
            }
            if rest.len() > EVENT_BYTES_MAX {
                return Err("an event is too long".into());
            }
        } else {
            send_bytes(to, &chunk, text).await?;
        }
    }
    Ok(())
}

async fn send_bytes(to: &mut Writer, chunk: &Bytes, text: bool) -> Result<(), BoxError> {
    if text {
        to.text(&[base64::engine::general_purpose::STANDARD.encode(chunk).as_bytes()]).await?;
    } else {
        to.binary(&[chunk]).await?;
    }
    Ok(())
}
