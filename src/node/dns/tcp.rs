//! DNS over TCP. The library's own listener has no limit on its connections.

use std::{io, net::SocketAddr, time::Duration};

use futures::{SinkExt, StreamExt};
use hickory_server::{
    net::{
        runtime::TokioTime,
        xfer::{BufDnsStreamHandle, Protocol},
    },
    server::{Request, RequestHandler, ResponseHandle},
};
use platform::net::{Listener, Socket};
use serve::{Acceptor, Connection};
use tokio::{task::JoinSet, time::timeout};
use tokio_util::{bytes::Bytes, codec::LengthDelimitedCodec};

use crate::server::Handler;

/// The time that a client has for its next query, and for reading a response.
const IDLE_TIMEOUT: Duration = Duration::from_secs(10);
/// The size of the largest query, which bounds the memory of a connection.
const MAX_QUERY_BYTES: usize = 4096;

/// Answers queries until the future is dropped.
pub(crate) async fn serve(listener: Listener, handler: Handler) {
    let acceptor = Acceptor::new(listener);
    let mut clients = JoinSet::new();
    loop {
        tokio::select! {
            (socket, address, connection) = acceptor.accept() => {
                clients.spawn(answer(socket, address, connection, handler.clone()));
            }
            Some(ended) = clients.join_next() => tracing::trace!(?ended, "a TCP connection ended"),
        }
    }
}

async fn answer(
    socket: Socket,
    address: SocketAddr,
    connection: Connection,
    handler: Handler,
) -> io::Result<()> {
    let (reader, writer) = tokio::io::split(socket);
    let mut codec = LengthDelimitedCodec::builder();
    let mut output = codec.length_field_type::<u16>().new_write(writer);
    let mut queries = codec.max_frame_length(MAX_QUERY_BYTES).new_read(reader);
    while let Some(query) = timeout(IDLE_TIMEOUT, queries.next()).await? {
        connection.mark_used();
        let request = Request::from_bytes(query?.into(), address, Protocol::Tcp).map_err(io::Error::other)?;
        let (sender, mut responses) = BufDnsStreamHandle::new(address);
        handler
            .handle_request::<_, TokioTime>(&request, ResponseHandle::new(address, sender, Protocol::Tcp))
            .await;
        if let Some(response) = responses.next().await {
            timeout(IDLE_TIMEOUT, output.send(Bytes::from(response.into_parts().0))).await??;
        }
    }
    Ok(())
}
