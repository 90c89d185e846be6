//! gRPC messages and stubs, compiled from `rpc.proto`.

#![allow(missing_docs, clippy::all, clippy::pedantic)]

tonic::include_proto!("etcdserverpb");

impl RangeResponse {
    /// Decodes the response's keys, which it holds as bytes.
    ///
    /// # Errors
    ///
    /// When one of them is not a valid `KeyValue`.
    pub fn key_values(&self) -> Result<Vec<KeyValue>, prost::DecodeError> {
        self.kvs.iter().map(|bytes| prost::Message::decode(bytes.clone())).collect()
    }
}

// The generated code of the other packages refers to this module by this name.
use super::pb as etcdserverpb;

/// Compiled from `batch.proto`.
pub mod batch {
    use crate::pb::TxnResponse;
    use tonic::Status;

    tonic::include_proto!("triremepb");

    /// Maximum number of transactions in one call.
    pub const MAX_TXNS: usize = 32;
    /// The status message with which a stopping member ends a stream between two requests.
    pub const NOT_READ: &str = "the member is stopping, and has not read the request";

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
