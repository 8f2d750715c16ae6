//! Ends a streaming response when its caller loses access.

use std::pin::Pin;
use std::task::{Context, Poll};

use axum::body::{Body, Bytes};
use axum::http::{HeaderMap, header};
use axum::response::Response;
use futures_util::future::BoxFuture;
use hyper::body::{Body as HttpBody, Frame};
use tonic::Status;

/// Whether these are the headers of a gRPC request or response.
pub fn is_grpc(headers: &HeaderMap) -> bool {
    let kind = headers.get(header::CONTENT_TYPE);
    kind.is_some_and(|kind| kind.as_bytes().starts_with(b"application/grpc"))
}

/// Sends `response` until `revoked` returns. A gRPC stream then ends with that status, and any
/// other is aborted, so that a partial download does not look complete.
pub fn until(response: Response, revoked: BoxFuture<'static, Status>) -> Response {
    if response.body().size_hint().exact().is_some() {
        return response;
    }
    let is_grpc = is_grpc(response.headers());
    response.map(|body| {
        Body::new(Cutoff {
            open: Some((body, revoked)),
            is_grpc,
        })
    })
}

struct Cutoff {
    open: Option<(Body, BoxFuture<'static, Status>)>,
    is_grpc: bool,
}

impl HttpBody for Cutoff {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let Some((body, revoked)) = &mut self.open else {
            return Poll::Ready(None);
        };
        let Poll::Ready(status) = revoked.as_mut().poll(context) else {
            return Pin::new(body).poll_frame(context);
        };
        self.open = None;
        let mut trailers = HeaderMap::new();
        Poll::Ready(Some(
            if self.is_grpc && status.add_header(&mut trailers).is_ok() {
                Ok(Frame::trailers(trailers))
            } else {
                Err(axum::Error::new(status))
            },
        ))
    }
}
