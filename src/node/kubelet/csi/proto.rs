//! The CSI node service (`csi.v1`), generated from `csi.proto`.
#![expect(missing_docs, clippy::all, clippy::pedantic, reason = "generated code")]

tonic::include_proto!("csi.v1");
