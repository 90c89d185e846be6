//! Drains the unread body of a rejected request, as Go's HTTP server does.
//!
//! HTTP/1 can skip a body only by closing the connection. Closing a socket with unread data resets it, so a
//! client that is still sending would never see the response.

use crate::protocol::body::MAX_BODY_BYTES;
use axum::{body::Body, extract::Request, response::Response};
use bytes::Bytes;
use http::{HeaderValue, Version, header};
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use std::{
    pin::Pin,
    task::{Context, Poll, ready},
    time::Duration,
};
use tokio::sync::oneshot;

/// How long the response is delayed to drain the body.
const DRAIN_TIMEOUT: Duration = Duration::from_secs(5);

/// Receives the request body if the handler drops it before its end.
pub(super) struct Unread(Option<oneshot::Receiver<Body>>);

impl Unread {
    /// Tracks the body of a request, except where draining is unnecessary: HTTP/2 can reset a single stream,
    /// the data after an upgrade is not a body, and a client that expects `100 Continue` has not sent the
    /// body yet.
    pub(super) fn of(request: &mut Request) -> Self {
        let waits =
            || [header::UPGRADE, header::EXPECT].iter().any(|name| request.headers().contains_key(name));
        if request.version() > Version::HTTP_11 || request.body().is_end_stream() || waits() {
            return Self(None);
        }
        let (back, rest) = oneshot::channel();
        let body = std::mem::take(request.body_mut());
        *request.body_mut() = Body::new(TrackedBody { body, back: Some(back) });
        Self(Some(rest))
    }

    /// Drains the rest of the body, or sets `Connection: close` if that fails. A body that a proxy is still
    /// reading is left alone.
    pub(super) async fn discard(self, response: &mut Response) {
        let Some(rest) = self.0.and_then(|mut rest| rest.try_recv().ok()) else { return };
        if tokio::time::timeout(DRAIN_TIMEOUT, drain(rest)).await != Ok(true) {
            response.headers_mut().insert(header::CONNECTION, HeaderValue::from_static("close"));
        }
    }
}

/// Drains a body. Returns whether it ended within the request size limit.
async fn drain(mut body: Body) -> bool {
    let mut read = 0_u64;
    while read.saturating_add(body.size_hint().lower()) <= MAX_BODY_BYTES as u64 {
        match body.frame().await {
            Some(Ok(frame)) => read += frame.data_ref().map_or(0, Bytes::len) as u64,
            Some(Err(_)) => return false,
            None => return true,
        }
    }
    false
}

/// A body that is sent back to [`Unread`] when dropped before its end.
struct TrackedBody {
    body: Body,
    back: Option<oneshot::Sender<Body>>,
}

impl http_body::Body for TrackedBody {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        context: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = ready!(Pin::new(&mut self.body).poll_frame(context));
        if !matches!(frame, Some(Ok(_))) {
            self.back = None;
        }
        Poll::Ready(frame)
    }

    fn is_end_stream(&self) -> bool {
        self.body.is_end_stream()
    }

    fn size_hint(&self) -> SizeHint {
        self.body.size_hint()
    }
}

impl Drop for TrackedBody {
    fn drop(&mut self) {
        if let Some(back) = self.back.take() {
            // The receiver is dropped once the response has been sent.
            let _ = back.send(std::mem::take(&mut self.body));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use futures::{StreamExt, stream};

    /// A body of unknown length: `count` KiB, after which it ends or, with `silence`, hangs.
    fn chunks(count: usize, silence: bool) -> Body {
        let data =
            stream::repeat_with(|| Ok::<_, std::io::Error>(Bytes::from_static(&[0; 1024]))).take(count);
        Body::from_stream(data.chain(stream::pending().take(usize::from(silence))))
    }

    async fn closes(body: Body) -> bool {
        let (mut request, mut response) = (Request::new(body), Response::default());
        let unread = Unread::of(&mut request);
        drop(request);
        unread.discard(&mut response).await;
        response.headers().contains_key(header::CONNECTION)
    }

    #[tokio::test]
    async fn size_and_time_are_bounded() {
        assert!(!closes(chunks(MAX_BODY_BYTES / 1024, false)).await);
        assert!(closes(chunks(usize::MAX, false)).await);
        assert!(closes(vec![0_u8; MAX_BODY_BYTES + 1].into()).await);
        assert!(closes(chunks(1, true)).await);
    }

    #[test]
    fn only_plain_http1_request_bodies_are_tracked() {
        let check = |request: http::request::Builder, body: &'static str, expect: bool| {
            let mut request = request.body(Body::from(body)).unwrap();
            assert_eq!(Unread::of(&mut request).0.is_some(), expect, "{request:?}");
            assert_eq!(request.body().size_hint().exact(), Some(body.len() as u64));
        };
        let plain = http::Request::builder;
        check(plain(), "{}", true);
        check(plain(), "", false);
        check(plain().version(Version::HTTP_2), "{}", false);
        check(plain().header("expect", "100-continue"), "{}", false);
        check(plain().header("upgrade", "SPDY/3.1"), "{}", false);
    }
}
