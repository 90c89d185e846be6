//! `POST /trireme/callback?to=ADDRESS:PORT`: opens a TCP connection to a joining host and closes it again, so that the
//! host learns whether the control plane can reach it.
//!
//! Invariants: nothing is sent; only the ports of the kubelet and of the store's peers are dialled; the response does
//! not say whether the connection succeeded.

use std::net::SocketAddr;

use api::meta::status::Status;
use axum::response::Response;
use http::StatusCode;

use super::{address, dial::Target};
use crate::protocol::{request::RequestInfo, respond};

const PORTS: [u16; 2] = [2380, 10250];

/// Responds when the connection attempt has finished.
pub(crate) async fn answer(info: &RequestInfo) -> api::Result<Response> {
    if info.verb != "post" {
        return Err(Status::method_not_allowed());
    }
    let to = info.query.get("to").and_then(destination).ok_or_else(|| {
        Status::bad_request(format!("to: must be a host's unicast address with one of the ports {PORTS:?}"))
    })?;
    let target = Target { host: to.ip().to_string(), port: to.port(), ..Target::default() };
    if let Err(error) = target.dial().await {
        tracing::info!(error, "cannot reach a joining host");
    }
    Ok(respond::raw(StatusCode::OK, "text/plain", "ok".into()))
}

fn destination(text: &str) -> Option<SocketAddr> {
    text.parse().ok().filter(|to: &SocketAddr| address::is_allowed(to.ip()) && PORTS.contains(&to.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn destinations_are_limited_to_known_ports_on_non_loopback_addresses() {
        for text in ["10.0.0.1:10250", "10.0.0.1:2380", "[fd00::1]:2380"] {
            assert_eq!(destination(text).map(|to| to.to_string()).as_deref(), Some(text));
        }
        for text in ["10.0.0.1:22", "10.0.0.1", "127.0.0.1:2380", "0.0.0.0:2380", "host.test:2380", ""] {
            assert_eq!(destination(text), None, "{text}");
        }
    }
}
