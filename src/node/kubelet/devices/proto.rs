//! The APIs of device plugins, of DRA drivers and of pod resources, generated from the `.proto` files of this folder.
#![expect(missing_docs, clippy::pedantic, reason = "generated code")]

pub use {v1 as pod_resources, v1beta1 as plugin};

pub mod v1beta1 {
    tonic::include_proto!("v1beta1");
}

pub mod v1 {
    tonic::include_proto!("v1");
}

pub mod dra {
    tonic::include_proto!("dra");
}
