//! gRPC over Unix sockets, for the container runtime and plugins. A channel connects on the first call and reconnects
//! after a server restart.

use std::{fs, io, path::Path};

use hyper_util::rt::TokioIo;
use tokio::net::{UnixListener, UnixStream};
use tokio_stream::wrappers::UnixListenerStream;
use tonic::transport::{Channel, Endpoint, server::Router};

/// A channel to the server that listens at the path.
pub(crate) fn channel(path: &Path) -> Channel {
    let path = path.to_owned();
    let connect = move |_: http::Uri| {
        let path = path.clone();
        async move { UnixStream::connect(path).await.map(TokioIo::new) }
    };
    Endpoint::from_static("http://localhost").connect_with_connector_lazy(tower::service_fn(connect))
}

/// Serves at the path until dropped, in place of an earlier socket. A failure is only logged.
pub(crate) async fn serve(path: &Path, router: Router) {
    let served = async {
        fs::create_dir_all(serve::file::folder(path))?;
        let _ = fs::remove_file(path);
        let incoming = UnixListenerStream::new(UnixListener::bind(path)?);
        router.serve_with_incoming(incoming).await.map_err(io::Error::other)
    };
    if let Err(error) = served.await {
        tracing::error!(socket = %path.display(), %error, "cannot serve a socket of the kubelet");
    }
}
