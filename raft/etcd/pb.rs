//! The wire's types and stubs, compiled from `rpc.proto`.

#![allow(missing_docs, clippy::all, clippy::pedantic)]

tonic::include_proto!("etcdserverpb");

impl RangeResponse {
    /// The keys, of which the answer has the bytes.
    ///
    /// # Errors
    /// When the bytes of one are no `KeyValue`.
    pub fn key_values(&self) -> Result<Vec<KeyValue>, prost::DecodeError> {
        self.kvs.iter().map(|bytes| prost::Message::decode(bytes.clone())).collect()
    }
}

// As the generated code of other packages calls this one.
use super::pb as etcdserverpb;

/// Compiled from `batch.proto`.
pub mod batch {
    use crate::etcd::pb::TxnResponse;
    use tonic::Status;

    tonic::include_proto!("triremepb");

    /// Transactions in one call, at most.
    pub const MOST_TXNS: usize = 32;
    /// The message of the status with which a member that stops ends a stream, between two requests.
    pub const UNREAD: &str = "the member is stopping, and has not read the request";

    impl From<Result<TxnResponse, Status>> for TxnResult {
        fn from(result: Result<TxnResponse, Status>) -> Self {
            match result {
                Ok(response) => Self { response: Some(response), ..Self::default() },
                Err(status) => {
                    Self { response: None, code: status.code().into(), message: status.message().into() }
                }
            }
        }
    }

    impl From<TxnResult> for Result<TxnResponse, Status> {
        fn from(TxnResult { response, code, message }: TxnResult) -> Self {
            response.ok_or_else(|| Status::new(code.into(), message))
        }
    }
}

/// Compiled from `lock.proto`.
pub mod lock {
    tonic::include_proto!("v3lockpb");
}

/// Compiled from `election.proto`.
pub mod election {
    tonic::include_proto!("v3electionpb");
}

/// gRPC's health protocol, compiled from `health.proto`.
pub mod health {
    tonic::include_proto!("grpc.health.v1");
}
