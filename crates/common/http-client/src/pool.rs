//! Keeps connections between requests, with the pool of hyper-util.

use std::error::Error as _;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use coracle_http::{Body, Stream};
use futures::future::BoxFuture;
use http::{Request, Response, Uri};
use hyper::body::Incoming;
use hyper::rt::{Executor, Read, ReadBufCursor, Write};
use hyper_util::client::legacy;
use hyper_util::client::legacy::connect::{Connected, Connection};
use hyper_util::rt::TokioIo;

use crate::url::Origin;
use crate::{Client, Error, Result};

const IDLE_CONNECTIONS_PER_HOST_MAX: usize = 8;

/// The connections of one client. They close when it is dropped.
#[derive(Clone)]
pub(crate) struct Pool(legacy::Client<Connector, Body>);

impl Pool {
    /// Returns an empty pool, whose connections `client` opens.
    pub fn new(client: Client) -> Self {
        let mut builder = legacy::Client::builder(Spawner);
        Self(builder.pool_max_idle_per_host(IDLE_CONNECTIONS_PER_HOST_MAX).build(Connector(Arc::new(client))))
    }

    /// Sends a request whose URL is absolute.
    pub async fn send(&self, request: Request<Body>) -> Result<Response<Incoming>> {
        self.0.request(request).await.map_err(|error| {
            let cause = error.source().unwrap_or(&error);
            cause.downcast_ref::<Error>().cloned().unwrap_or_else(|| Error::of_protocol(cause))
        })
    }
}

#[derive(Clone)]
struct Spawner;

impl Executor<BoxFuture<'static, ()>> for Spawner {
    fn execute(&self, future: BoxFuture<'static, ()>) {
        coracle_tasks::Task::request("HTTP connection", future).spawn();
    }
}

#[derive(Clone)]
struct Connector(Arc<Client>);

impl tower_service::Service<Uri> for Connector {
    type Response = Pooled;
    type Error = Error;
    type Future = BoxFuture<'static, Result<Pooled>>;

    fn poll_ready(&mut self, _: &mut Context<'_>) -> Poll<Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn call(&mut self, uri: Uri) -> Self::Future {
        let client = self.0.clone();
        Box::pin(async move {
            let origin = Origin::of(&uri);
            let proxy = client.proxies.select(&origin)?;
            let stream = TokioIo::new(client.connect(&origin, proxy.as_ref()).await?);
            Ok(Pooled { stream, is_proxied: proxy.is_some() && !origin.tls })
        })
    }
}

struct Pooled {
    stream: TokioIo<Box<dyn Stream>>,
    /// Whether a proxy reads the requests, and so needs absolute URLs.
    is_proxied: bool,
}

impl Connection for Pooled {
    fn connected(&self) -> Connected {
        Connected::new().proxy(self.is_proxied)
    }
}

impl Read for Pooled {
    fn poll_read(mut self: Pin<&mut Self>, ctx: &mut Context<'_>, buffer: ReadBufCursor<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_read(ctx, buffer)
    }
}

impl Write for Pooled {
    fn poll_write(mut self: Pin<&mut Self>, ctx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.stream).poll_write(ctx, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_flush(ctx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, ctx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.stream).poll_shutdown(ctx)
    }
}
