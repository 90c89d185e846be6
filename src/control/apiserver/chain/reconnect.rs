//! `POST /trireme/reconnect` asks all present clients to reconnect, as a shutdown does. Their open requests finish.
//! The master that has the virtual IP calls it before a reboot, because its load balancer cannot see where a request ends.

use api::meta::status::Status;
use axum::response::{IntoResponse, Response};
use http::StatusCode;
use parking_lot::Mutex;
use tokio_util::sync::CancellationToken;

use crate::{protocol::request::RequestInfo, server::Server};

/// The signal of the connections that were accepted since the last call.
#[derive(Default)]
struct Signal(Mutex<Option<CancellationToken>>);

pub(super) fn signal(server: &Server, shutdown: &CancellationToken) -> CancellationToken {
    server.extension::<Signal>().0.lock().get_or_insert_with(|| shutdown.child_token()).clone()
}

pub(super) fn answer(server: &Server, info: &RequestInfo) -> api::Result<Response> {
    if info.verb != "post" {
        return Err(Status::method_not_allowed());
    }
    if let Some(signal) = server.extension::<Signal>().0.lock().take() {
        tracing::info!("asking all clients to reconnect");
        signal.cancel();
    }
    Ok(StatusCode::NO_CONTENT.into_response())
}
