//! gRPC over Unix sockets, for the container runtime and plugins. A channel connects on the first call and reconnects
//! after a server restart.

use std::path::Path;

use hyper_util::rt::TokioIo;
use tokio::net::UnixStream;
use tonic::transport::{Channel, Endpoint};

/// A channel to the server that listens at the path.
pub(crate) fn channel(path: &Path) -> Channel {
    let path = path.to_owned();
    let connect = move |_: http::Uri| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    };
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(connect))
}
