//! The bodies of requests and responses.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::AtomicBool;
use std::sync::atomic::Ordering::Relaxed;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http_body_util::BodyExt as _;
use hyper::body::{Body, Frame, Incoming, SizeHint};

use crate::backend::BackendLease;
use crate::exchange::Exchange;

type BodyError = Box<dyn std::error::Error + Send + Sync>;

/// How long the rest of an upload is discarded after its response. nginx waits as long.
const DISCARD_MAX: Duration = Duration::from_secs(30);

/// The bytes of a body.
#[derive(Debug)]
pub(crate) enum BodyContent {
    /// It was read before it is sent on, so it can be sent again.
    Whole(Bytes),
    Streamed(Incoming),
}

impl BodyContent {
    fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        match self {
            Self::Whole(bytes) if bytes.is_empty() => Poll::Ready(None),
            Self::Whole(bytes) => Poll::Ready(Some(Ok(Frame::data(std::mem::take(bytes))))),
            Self::Streamed(body) => Pin::new(body).poll_frame(cx),
        }
    }

    fn is_end_stream(&self) -> bool {
        match self {
            Self::Whole(bytes) => bytes.is_empty(),
            Self::Streamed(body) => body.is_end_stream(),
        }
    }

    fn size_hint(&self) -> SizeHint {
        match self {
            Self::Whole(bytes) => SizeHint::with_exact(bytes.len() as u64),
            Self::Streamed(body) => body.size_hint(),
        }
    }
}

/// What has happened to a streamed request body.
#[derive(Debug, Default)]
pub(crate) struct UploadProgress {
    /// A frame has passed since this was last cleared.
    pub(crate) has_moved: AtomicBool,
    pub(crate) is_too_large: AtomicBool,
    pub(crate) has_client_failed: AtomicBool,
}

#[derive(Debug)]
pub(crate) struct RequestBody {
    content: BodyContent,
    n_bytes_left: u64,
    pub(crate) progress: Option<Arc<UploadProgress>>,
    /// Dropping it discards its rest. hyper would otherwise reset a stream of HTTP/2, and curl would
    /// report that instead of an early response.
    discards_rest: bool,
}

impl RequestBody {
    pub(crate) const fn whole(bytes: Bytes) -> Self {
        Self {
            content: BodyContent::Whole(bytes),
            n_bytes_left: u64::MAX,
            progress: None,
            discards_rest: false,
        }
    }

    /// A body as it arrives, before it is [read](Self::read_whole) or [streamed](Self::streamed).
    pub(crate) const fn unread(body: Incoming, discards_rest: bool) -> Self {
        Self {
            content: BodyContent::Streamed(body),
            n_bytes_left: u64::MAX,
            progress: None,
            discards_rest,
        }
    }

    pub(crate) fn streamed(mut self, n_bytes_max: u64) -> Self {
        (self.n_bytes_left, self.progress) = (n_bytes_max, Some(Arc::default()));
        self
    }

    pub(crate) async fn read_whole(self) -> Result<Self, BodyError> {
        Ok(Self::whole(self.collect().await?.to_bytes()))
    }

    pub(crate) fn try_clone(&self) -> Option<Self> {
        match &self.content {
            BodyContent::Whole(bytes) => Some(Self::whole(bytes.clone())),
            BodyContent::Streamed(_) => None,
        }
    }
}

impl Drop for RequestBody {
    fn drop(&mut self) {
        if self.discards_rest
            && !self.is_end_stream()
            && let BodyContent::Streamed(mut body) =
                std::mem::replace(&mut self.content, BodyContent::Whole(Bytes::new()))
            && let Ok(runtime) = tokio::runtime::Handle::try_current()
        {
            let discarding = async move { while let Some(Ok(_)) = body.frame().await {} };
            runtime.spawn(async { tokio::time::timeout(DISCARD_MAX, discarding).await });
        }
    }
}

impl Body for RequestBody {
    type Data = Bytes;
    type Error = BodyError;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let this = &mut *self;
        let frame = ready!(this.content.poll_frame(cx));
        if let (Some(progress), Some(frame)) = (&this.progress, &frame) {
            progress.has_moved.store(true, Relaxed);
            progress.has_client_failed.store(frame.is_err(), Relaxed);
            let len = frame
                .as_ref()
                .ok()
                .and_then(Frame::data_ref)
                .map_or(0, Bytes::len);
            let Some(left) = this.n_bytes_left.checked_sub(len as u64) else {
                progress.is_too_large.store(true, Relaxed);
                return Poll::Ready(Some(Err("the body exceeds the limit".into())));
            };
            this.n_bytes_left = left;
        }
        Poll::Ready(frame.map(|frame| frame.map_err(Into::into)))
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}

/// A response's body. Dropping it ends the exchange, and frees the backend's connection.
#[derive(Debug)]
pub(crate) struct ResponseBody {
    pub(crate) content: BodyContent,
    pub(crate) lease: Option<BackendLease>,
    /// A tunnel takes it instead.
    pub(crate) exchange: Option<Exchange>,
}

impl ResponseBody {
    pub(crate) const fn whole(bytes: Bytes) -> Self {
        Self {
            content: BodyContent::Whole(bytes),
            lease: None,
            exchange: None,
        }
    }
}

impl Body for ResponseBody {
    type Data = Bytes;
    type Error = hyper::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<hyper::Result<Frame<Bytes>>>> {
        let frame = ready!(self.content.poll_frame(cx));
        if let (Some(exchange), Some(Ok(frame))) = (&mut self.exchange, &frame) {
            exchange.n_bytes += frame.data_ref().map_or(0, Bytes::len) as u64;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.content.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.content.size_hint()
    }
}

impl Drop for ResponseBody {
    fn drop(&mut self) {
        // A connection with an unread body never becomes ready, so it is not kept.
        if let Some(lease) = self.lease.take() {
            lease.release();
        }
    }
}
