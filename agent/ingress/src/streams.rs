//! The byte streams below hyper, which let an early response reach a client that is still uploading.

use std::io::{self, IoSlice};
use std::pin::Pin;
use std::task::{Context, Poll, ready};

use bytes::Bytes;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};

use crate::escape::TargetEscaper;

/// A client's stream, with its targets escaped. Closing it discards the rest of an unfinished
/// request, because the kernel would otherwise reset the connection and the client would lose the
/// response. The connection's idle timeout bounds that.
pub(crate) struct ClientStream<S> {
    inner: S,
    escaper: TargetEscaper,
    rewritten: Bytes,
    is_shut_down: bool,
}

impl<S> ClientStream<S> {
    pub(crate) fn new(inner: S) -> Self {
        Self {
            inner,
            escaper: TargetEscaper::default(),
            rewritten: Bytes::new(),
            is_shut_down: false,
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for ClientStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        let start = buffer.filled().len();
        while self.rewritten.is_empty() {
            ready!(Pin::new(&mut self.inner).poll_read(cx, buffer))?;
            let new = Some(&buffer.filled()[start..]).filter(|new| !new.is_empty());
            let Some(rewritten) = new.and_then(|new| self.escaper.rewrite(new)) else {
                return Poll::Ready(Ok(()));
            };
            self.rewritten = rewritten.into();
            buffer.set_filled(start);
        }
        let len = buffer.remaining().min(self.rewritten.len());
        buffer.put_slice(&self.rewritten.split_to(len));
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for ClientStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write(cx, bytes)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        Pin::new(&mut self.inner).poll_write_vectored(cx, slices)
    }

    fn is_write_vectored(&self) -> bool {
        self.inner.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.inner).poll_flush(cx)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        if !self.is_shut_down {
            ready!(Pin::new(&mut self.inner).poll_shutdown(cx))?;
            self.is_shut_down = true;
        }
        while self.escaper.is_within_request() {
            let mut space = [0; 16 * 1024];
            let mut discarded = ReadBuf::new(&mut space);
            let read = ready!(Pin::new(&mut self.inner).poll_read(cx, &mut discarded));
            if read.is_err() || discarded.filled().is_empty() {
                break;
            }
            self.escaper.rewrite(discarded.filled());
        }
        Poll::Ready(Ok(()))
    }
}

/// A backend's stream, which discards writes once the backend has closed it. hyper would otherwise
/// give up before it has read the response that the backend sent first.
pub(crate) struct UploadStream<S>(pub(crate) S);

fn unless_closed<T>(result: io::Result<T>, discarded: impl FnOnce() -> T) -> io::Result<T> {
    match result.as_ref().map_err(io::Error::kind) {
        Err(io::ErrorKind::BrokenPipe | io::ErrorKind::ConnectionReset) => Ok(discarded()),
        _ => result,
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for UploadStream<S> {
    fn poll_read(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        buffer: &mut ReadBuf<'_>,
    ) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_read(cx, buffer)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for UploadStream<S> {
    fn poll_write(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bytes: &[u8],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write(cx, bytes);
        written.map(|result| unless_closed(result, || bytes.len()))
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        slices: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.0).poll_write_vectored(cx, slices);
        written.map(|result| unless_closed(result, || slices.iter().map(|it| it.len()).sum()))
    }

    fn is_write_vectored(&self) -> bool {
        self.0.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.0).poll_flush(cx);
        flushed.map(|result| unless_closed(result, || ()))
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        Pin::new(&mut self.0).poll_shutdown(cx)
    }
}
