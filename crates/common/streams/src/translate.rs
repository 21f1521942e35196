//! Translates between WebSocket clients and kubelets before 1.36, which need SPDY. Source: KEP-4006.

use http::header::{
    SEC_WEBSOCKET_EXTENSIONS, SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_VERSION, UPGRADE,
};
use http::{HeaderMap, HeaderValue, Response};

use crate::remote::{self, RemoteOptions};
use crate::upgrade::{STREAM_PROTOCOL, switching_protocols, tokens};
use crate::{BoxIo, Io, Result, UpgradeKind, is_upgrade, port_forward, tunnel, ws};

const PIPE_BYTES: usize = 64 << 10;

/// The kind of stream to translate.
#[derive(Debug, Clone, Copy)]
pub enum Translation {
    /// exec or attach.
    Remote(RemoteOptions),
    /// Connections to ports of a pod.
    PortForward,
}

impl Translation {
    /// Whether the request offers the one protocol that such a kubelet lacks. All others need no translation.
    #[must_use]
    pub fn is_needed(self, request: &HeaderMap) -> bool {
        let (client_protocol, _) = self.protocols();
        is_upgrade(request) == Some(UpgradeKind::WebSocket)
            && tokens(request, &SEC_WEBSOCKET_PROTOCOL).iter().any(|offered| offered == client_protocol)
    }

    /// Rewrites the client's request for the kubelet and returns the response to send once the kubelet has upgraded.
    /// Fails if the request has no `Sec-WebSocket-Key`.
    pub fn rewrite<B: Default>(self, request: &mut HeaderMap) -> Result<Response<B>> {
        let (client_protocol, kubelet_protocol) = self.protocols();
        let response = switching_protocols(request, UpgradeKind::WebSocket, client_protocol)?;
        for name in [SEC_WEBSOCKET_KEY, SEC_WEBSOCKET_VERSION, SEC_WEBSOCKET_PROTOCOL, SEC_WEBSOCKET_EXTENSIONS] {
            request.remove(name);
        }
        request.insert(UPGRADE, HeaderValue::from_static("SPDY/3.1"));
        request.insert(STREAM_PROTOCOL, HeaderValue::from_static(kubelet_protocol));
        Ok(response)
    }

    /// Adapts the upgraded kubelet connection to the client's protocol. The returned future drives the translation.
    pub fn adapt(self, mut kubelet: impl Io) -> (BoxIo, impl Future<Output = ()>) {
        let (outer, inner) = tokio::io::duplex(PIPE_BYTES);
        let work = async move {
            match self {
                Self::Remote(options) => remote::relay(inner, kubelet, options).await,
                Self::PortForward => {
                    let mut client = tunnel::over_websocket(inner, ws::Role::Server);
                    // Either side may disconnect at any time.
                    let _ = tokio::io::copy_bidirectional(&mut client, &mut kubelet).await;
                }
            }
        };
        (Box::new(outer), work)
    }

    fn protocols(self) -> (&'static str, &'static str) {
        match self {
            Self::Remote(_) => ("v5.channel.k8s.io", "v4.channel.k8s.io"),
            Self::PortForward => (port_forward::TUNNEL, port_forward::SPDY[0]),
        }
    }
}
