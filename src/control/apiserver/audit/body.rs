//! Detects the end of a response body or of an upgraded connection, which is the audit stage
//! ResponseComplete.

use super::context::{AuditContext, MAX_OBJECT_BYTES};
use axum::body::Body;
use bytes::{Bytes, BytesMut};
use http_body::{Frame, SizeHint};
use std::{
    pin::Pin,
    sync::Arc,
    task::{Context, Poll},
};

use parking_lot::Mutex;

/// A response body that emits the ResponseComplete event when dropped.
pub(super) struct Recorded {
    body: Body,
    audit: AuditContext,
    code: u16,
    wants_object: bool,
    /// A copy of the body sent so far; `None` once it is too large for an event.
    seen: Option<BytesMut>,
}

impl Recorded {
    pub(super) fn new(body: Body, audit: AuditContext, code: u16, wants_object: bool) -> Self {
        Self { body, audit, code, wants_object, seen: Some(BytesMut::new()) }
    }
}

impl http_body::Body for Recorded {
    type Data = Bytes;
    type Error = axum::Error;

    fn poll_frame(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
    ) -> Poll<Option<Result<Frame<Bytes>, axum::Error>>> {
        let frame = std::task::ready!(Pin::new(&mut self.body).poll_frame(cx));
        if self.wants_object
            && let Some(data) = frame.as_ref().and_then(|frame| frame.as_ref().ok()?.data_ref())
        {
            self.seen = self.seen.take().filter(|seen| seen.len() + data.len() <= MAX_OBJECT_BYTES);
            if let Some(seen) = &mut self.seen {
                seen.extend_from_slice(data);
            }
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

impl Drop for Recorded {
    fn drop(&mut self) {
        self.audit.completed(self.code, self.wants_object, self.seen.as_deref());
    }
}

/// An extension of a 101 response that delays the ResponseComplete event until the connection's task drops
/// it.
#[derive(Clone, Default)]
pub(crate) struct Session(Arc<Mutex<Option<Recorded>>>);

impl Session {
    pub(super) fn end_with(&self, end: Recorded) {
        *self.0.lock() = Some(end);
    }
}
