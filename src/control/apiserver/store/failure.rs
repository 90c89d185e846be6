//! Classifies the errors of store members: final, safe to retry, or with an unknown outcome.

use super::KvError;
use etcd::pb::batch::NOT_READ;
use std::error::Error;
use tonic::{Code, Status};

/// The error of transactions that were waiting for their batch when the connection was closed.
#[derive(Debug, thiserror::Error)]
#[error("the connection to the store was closed before the request was sent")]
pub(super) struct ConnectionClosed;

impl From<ConnectionClosed> for Status {
    fn from(closed: ConnectionClosed) -> Self {
        let mut status = Self::unavailable(closed.to_string());
        status.set_source(std::sync::Arc::new(closed));
        status
    }
}

/// The outcome of a failed attempt.
pub(super) enum Failure {
    /// A retry would not help.
    Final(KvError),
    /// The request had no effect, and the connection is healthy.
    Refused(String),
    /// The request was certainly not sent, or the member did not read it.
    NotSent(String),
    /// The request may have taken effect.
    Unknown(String),
    /// The request may have taken effect. The member is healthy, but has lost its leader.
    LeaderLost(String),
}

/// Classifies a gRPC error from a member. `text` is its description. etcd's protocol tells some errors apart only
/// by their fixed messages.
pub(super) fn classify(status: &Status, text: String) -> Failure {
    match (status.code(), status.message()) {
        (Code::OutOfRange, message) if message.contains("compacted") => Failure::Final(KvError::Compacted(0)),
        (Code::OutOfRange, _) => Failure::Final(KvError::Future),
        (Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded") => {
            Failure::Final(KvError::NoSpace)
        }
        (_, "etcdserver: request is too large") => Failure::Final(KvError::TooLarge),
        // A much larger request is not even read.
        (Code::ResourceExhausted, message)
            if message.starts_with("grpc: received message larger than max") =>
        {
            Failure::Final(KvError::TooLarge)
        }
        // The member checks for a leader before it proposes anything.
        (_, "etcdserver: no leader" | "etcdserver: too many requests" | "etcdserver: not ready") => {
            Failure::Refused(text)
        }
        _ if status.source().is_some_and(<dyn Error>::is::<ConnectionClosed>) => Failure::Refused(text),
        (
            Code::InvalidArgument
            | Code::NotFound
            | Code::FailedPrecondition
            | Code::PermissionDenied
            | Code::Unauthenticated
            | Code::Unimplemented,
            _,
        ) => Failure::Final(KvError::Refused(status.message().to_string())),
        (_, "etcdserver: leader changed") => Failure::LeaderLost(text),
        (_, message) if message.starts_with("etcdserver: request timed out, possibly due to") => {
            Failure::LeaderLost(text)
        }
        (_, NOT_READ) => Failure::NotSent(text),
        _ if never_sent(status) => Failure::NotSent(text),
        _ => Failure::Unknown(text),
    }
}

/// Whether the request was still waiting for its connection when that was lost.
fn never_sent(status: &Status) -> bool {
    let mut source = status.source();
    while let Some(error) = source {
        if error.downcast_ref::<hyper::Error>().is_some_and(hyper::Error::is_canceled) {
            return true;
        }
        source = error.source();
    }
    false
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_object_that_is_too_large_for_the_store_gets_413() {
        for (message, expect) in
            [("etcdserver: request is too large", 413), ("etcdserver: key is not provided", 500)]
        {
            let Failure::Final(error) = classify(&Status::invalid_argument(message), String::new()) else {
                panic!("{message} is retried");
            };
            assert_eq!(api::Status::from(error).code(), expect, "{message}");
        }
    }

    #[test]
    fn only_requests_known_not_to_be_applied_are_retried() {
        let check = |status: Status, expect: &str| {
            let got = match classify(&status, String::new()) {
                Failure::Final(error) => error.to_string(),
                Failure::Refused(_) | Failure::NotSent(_) => "not done".into(),
                Failure::Unknown(_) => "perhaps".into(),
                Failure::LeaderLost(_) => "perhaps, and the member stays".into(),
            };
            assert_eq!(got, expect, "{status:?}");
        };
        check(Status::unavailable("etcdserver: no leader"), "not done");
        check(Status::unavailable(NOT_READ), "not done");
        check(ConnectionClosed.into(), "not done");
        check(Status::unavailable("etcdserver: request timed out"), "perhaps");
        check(Status::unavailable("etcdserver: leader changed"), "perhaps, and the member stays");
        check(
            Status::unavailable("etcdserver: request timed out, possibly due to connection lost"),
            "perhaps, and the member stays",
        );
        check(Status::unknown("transport error"), "perhaps");
        check(Status::resource_exhausted("h2 protocol error"), "perhaps");
        check(
            Status::resource_exhausted("etcdserver: mvcc: database space exceeded"),
            &KvError::NoSpace.to_string(),
        );
        check(
            Status::out_of_range("etcdserver: mvcc: required revision has been compacted"),
            "the requested revision has been compacted",
        );
        check(
            Status::not_found("etcdserver: requested lease not found"),
            "the store refused the request: etcdserver: requested lease not found",
        );
    }
}
