//! etcd's error codes and messages. Clients compare them exactly, so they must not change.

use crate::{consensus::node::NodeError, mvcc::command::Fault, network::messages::MemberFault};
use tonic::{Code, Status};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) struct EtcdError {
    code: Code,
    pub(super) text: &'static str,
}

const fn error(code: Code, text: &'static str) -> EtcdError {
    EtcdError { code, text }
}

pub(super) const EMPTY_KEY: EtcdError = error(Code::InvalidArgument, "etcdserver: key is not provided");
pub(super) const KEY_NOT_FOUND: EtcdError = error(Code::InvalidArgument, "etcdserver: key not found");
pub(super) const VALUE_PROVIDED: EtcdError = error(Code::InvalidArgument, "etcdserver: value is provided");
pub(super) const LEASE_PROVIDED: EtcdError = error(Code::InvalidArgument, "etcdserver: lease is provided");
pub(super) const TOO_MANY_OPS: EtcdError =
    error(Code::InvalidArgument, "etcdserver: too many operations in txn request");
pub(super) const DUPLICATE_KEY: EtcdError =
    error(Code::InvalidArgument, "etcdserver: duplicate key given in txn request");
pub(super) const INVALID_SORT: EtcdError = error(Code::InvalidArgument, "etcdserver: invalid sort option");
pub(super) const TOO_LARGE: EtcdError = error(Code::InvalidArgument, "etcdserver: request is too large");
pub(super) const COMPACTED: EtcdError =
    error(Code::OutOfRange, "etcdserver: mvcc: required revision has been compacted");
pub(super) const FUTURE_REVISION: EtcdError =
    error(Code::OutOfRange, "etcdserver: mvcc: required revision is a future revision");
pub(super) const NO_SPACE: EtcdError =
    error(Code::ResourceExhausted, "etcdserver: mvcc: database space exceeded");
pub(super) const LEASE_NOT_FOUND: EtcdError = error(Code::NotFound, "etcdserver: requested lease not found");
pub(super) const LEASE_EXISTS: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: lease already exists");
pub(super) const LEASE_TOO_LONG: EtcdError = error(Code::OutOfRange, "etcdserver: too large lease TTL");
pub(super) const CORRUPT: EtcdError = error(Code::DataLoss, "etcdserver: corrupt cluster");
pub(super) const ROOT_USER_NOT_FOUND: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: root user does not exist");
pub(super) const USER_EMPTY: EtcdError = error(Code::InvalidArgument, "etcdserver: user name is empty");
pub(super) const USER_NOT_FOUND: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: user name not found");
pub(super) const ROLE_EMPTY: EtcdError = error(Code::InvalidArgument, "etcdserver: role name is empty");
pub(super) const ROLE_NOT_FOUND: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: role name not found");
pub(super) const AUTH_NOT_ENABLED: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: authentication is not enabled");
/// Reasons for cancelling a watch. etcd sends them without the `etcdserver:` prefix.
pub(super) const WATCH_ID_TAKEN: &str = "mvcc: duplicate watch ID provided on the WatchStream";
pub(super) const WATCH_EMPTY: &str = "mvcc: watcher range is empty";
pub(super) const NO_LEADER: EtcdError = error(Code::Unavailable, "etcdserver: no leader");
pub(super) const NOT_LEADER: EtcdError = error(Code::FailedPrecondition, "etcdserver: not leader");
pub(super) const BAD_TRANSFEREE: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: bad leader transferee");
pub(super) const STOPPED: EtcdError = error(Code::Unavailable, "etcdserver: server stopped");
pub(super) const TIMEOUT: EtcdError = error(Code::Unavailable, "etcdserver: request timed out");
pub(super) const TIMEOUT_LOST: EtcdError =
    error(Code::Unavailable, "etcdserver: request timed out, possibly due to connection lost");

pub(super) const MEMBER_NOT_FOUND: EtcdError = error(Code::NotFound, "etcdserver: member not found");
pub(super) const BAD_URLS: EtcdError =
    error(Code::InvalidArgument, "etcdserver: given member URLs are invalid");
const URLS_EXIST: EtcdError = error(Code::FailedPrecondition, "etcdserver: Peer URLs already exists");
const TOO_MANY_LEARNERS: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: too many learner members in cluster");
const NOT_LEARNER: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: can only promote a learner member");
const NOT_READY: EtcdError = error(
    Code::FailedPrecondition,
    "etcdserver: can only promote a learner member which is in sync with leader",
);
const NOT_ENOUGH: EtcdError =
    error(Code::FailedPrecondition, "etcdserver: re-configuration failed due to not enough started members");

impl From<EtcdError> for Status {
    fn from(etcd_error: EtcdError) -> Self {
        Self::new(etcd_error.code, etcd_error.text)
    }
}

impl From<Fault> for Status {
    fn from(fault: Fault) -> Self {
        let etcd_error = match fault {
            Fault::Compacted => COMPACTED,
            Fault::FutureRevision => FUTURE_REVISION,
            Fault::LeaseNotFound => LEASE_NOT_FOUND,
            Fault::LeaseExists => LEASE_EXISTS,
            Fault::KeyNotFound => KEY_NOT_FOUND,
            Fault::NoSpace => NO_SPACE,
            Fault::Corrupt => CORRUPT,
        };
        etcd_error.into()
    }
}

impl From<MemberFault> for Status {
    fn from(fault: MemberFault) -> Self {
        let etcd_error = match fault {
            MemberFault::NotFound => MEMBER_NOT_FOUND,
            MemberFault::UrlsExist => URLS_EXIST,
            MemberFault::TooManyLearners => TOO_MANY_LEARNERS,
            MemberFault::NotLearner => NOT_LEARNER,
            MemberFault::NotReady => NOT_READY,
            // `Answers` comes only from replacement requests, which clients cannot send.
            MemberFault::NotEnough | MemberFault::Answers => NOT_ENOUGH,
        };
        etcd_error.into()
    }
}

impl From<NodeError> for Status {
    fn from(error: NodeError) -> Self {
        match error {
            NodeError::Timeout => TIMEOUT.into(),
            NodeError::Lost => TIMEOUT_LOST.into(),
            NodeError::LeaseNotFound => LEASE_NOT_FOUND.into(),
            NodeError::Member(fault) => fault.into(),
            NodeError::Disk(source) => {
                tracing::error!(error = %source, "the state cannot be read");
                CORRUPT.into()
            }
            NodeError::Failed(text) => {
                tracing::warn!(error = text, "a request failed");
                Self::unavailable("etcdserver: server stopped")
            }
        }
    }
}
