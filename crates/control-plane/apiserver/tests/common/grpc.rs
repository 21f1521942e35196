//! A fake gRPC server.

use std::convert::Infallible;
use std::path::Path;
use std::sync::Arc;

use bytes::{Buf as _, Bytes, BytesMut};
use coracle_apiserver::ByteStream;
use http::{HeaderMap, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt as _, StreamBody};
use hyper::body::Incoming;
use hyper_util::rt::{TokioExecutor, TokioIo};

/// Gets the method and one message, and returns the response to it.
pub type Handler = Arc<dyn Fn(&str, Bytes) -> Vec<u8> + Send + Sync>;

pub fn listen(socket: &Path, handler: Handler) {
    let listener = tokio::net::UnixListener::bind(socket).expect("listen");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            serve(stream, handler.clone());
        }
    });
}

pub fn serve(stream: impl ByteStream, handler: Handler) {
    let service = hyper::service::service_fn(move |mut request: Request<Incoming>| {
        let (frames, body) = futures::channel::mpsc::unbounded::<Result<Frame<Bytes>, Infallible>>();
        let handler = handler.clone();
        tokio::spawn(async move {
            let mut buffer = BytesMut::new();
            while let Some(Ok(frame)) = request.body_mut().frame().await {
                buffer.extend(frame.into_data().unwrap_or_default());
                while let Some(message) = take_message(&mut buffer) {
                    let response = handler(request.uri().path(), message);
                    let framed = [&[0][..], &(response.len() as u32).to_be_bytes(), &response].concat();
                    let _ = frames.unbounded_send(Ok(Frame::data(framed.into())));
                }
            }
            let mut trailers = HeaderMap::new();
            trailers.insert("grpc-status", http::HeaderValue::from(0));
            let _ = frames.unbounded_send(Ok(Frame::trailers(trailers)));
        });
        std::future::ready(Response::builder().header("content-type", "application/grpc").body(StreamBody::new(body)))
    });
    tokio::spawn(
        hyper::server::conn::http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service),
    );
}

fn take_message(buffer: &mut BytesMut) -> Option<Bytes> {
    let end = 5 + buffer.get(1..5)?.get_u32() as usize;
    (buffer.len() >= end).then(|| buffer.split_to(end).freeze().slice(5..))
}
