//! The gateway's sockets.

use std::time::Duration;

use tokio::net::{TcpListener, TcpSocket, TcpStream};

use crate::{Error, Result, namespace};

/// A new socket of a network namespace. It stays there, whichever thread uses it.
pub(super) fn socket_in(name: &str) -> Result<TcpSocket> {
    namespace::within(name, || {
        TcpSocket::new_v4().map_err(Error::file("open a socket in", namespace::file(name)))
    })
}

/// The next connection. Accepting fails only for a while, as when no file descriptor is free.
pub(super) async fn accept(listener: &TcpListener) -> TcpStream {
    loop {
        match listener.accept().await {
            Ok((stream, _)) => return stream,
            Err(error) => eprintln!("cannot accept a connection: {error}"),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
