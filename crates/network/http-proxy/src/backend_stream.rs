//! Passes the responses of an HTTP/1 backend through a [`HeadFilter`].

use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::task::{Context, Poll};

use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::head_filter::{HeadFilter, Next};
use crate::server::Stream;

pub(crate) struct BackendStream {
    inner: Box<dyn Stream>,
    filter: HeadFilter,
    expects_head: Arc<AtomicBool>,
}

impl BackendStream {
    /// The caller sets `expects_head` before each request.
    pub fn new(inner: Box<dyn Stream>, expects_head: Arc<AtomicBool>) -> Self {
        Self { inner, filter: HeadFilter::default(), expects_head }
    }
}

impl AsyncRead for BackendStream {
    fn poll_read(self: Pin<&mut Self>, context: &mut Context<'_>, buffer: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let Self { inner, filter, expects_head } = self.get_mut();
        let start = || expects_head.swap(false, Ordering::Relaxed).then_some(Next::StatusLine);
        filter.poll_read(inner, context, buffer, start)
    }
}

impl AsyncWrite for BackendStream {
    fn poll_write(mut self: Pin<&mut Self>, context: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(context, bytes)
    }

    fn poll_flush(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(context)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_shutdown(context)
    }
}
