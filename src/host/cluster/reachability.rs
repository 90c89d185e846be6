//! Checks that a master can connect to this host at an address, before the host uses that address in the
//! cluster.
//!
//! This host listens on a port that its components will use, and asks an API server to connect to it. The
//! connection must arrive here: from the master, the address might route to another host.

use std::{
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use host_base::{Error, Result, StepProgress};
use host_config::components::Role;
use kube::Client;
use meta::network::Family;
use tokio::{net::TcpListener, time::timeout};

/// Longer than the API server's connect timeout.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(15);
/// How long after the API server's response its connection may still arrive.
const ACCEPT_TIMEOUT: Duration = Duration::from_millis(500);

/// Fails unless the API server of `client` can connect to this host at `address`.
pub async fn check(client: &Client, role: Role, address: IpAddr, progress: &mut StepProgress) -> Result<()> {
    let port = match role {
        Role::Master => 2380,
        Role::Worker => 10250,
    };
    let listener = match TcpListener::bind((address, port)).await {
        // The address may not be local: NAT may translate it to one of this host's addresses.
        Err(_) => TcpListener::bind((Family::of(address).unspecified(), port)).await,
        bound => bound,
    };
    let listener = listener.map_err(Error::api(format!("listen on port {port}")))?;
    let to = SocketAddr::new(address, port);
    match probe(client, &listener, to).await? {
        Some(true) => {}
        None => progress.note(&format!("this token may not check that masters reach {address}")),
        Some(false) => {
            return Err(Error::Refused(format!(
                "a master cannot connect to this host at {to}, and nothing was changed. Give the address at which \
                 masters reach this host with --address, or open the port in the firewall. If this is a worker that \
                 cannot be reached, give --behind-nat. --skip-address-check skips this check"
            )));
        }
    }
    Ok(())
}

/// Whether a connection to `to` arrives at the listener; `None` if the API server forbids the
/// callback.
async fn probe(client: &Client, listener: &TcpListener, to: SocketAddr) -> Result<Option<bool>> {
    let failed = || format!("ask a master to connect to {to}");
    let query = to.to_string().replace('[', "%5B").replace(']', "%5D");
    let request = http::Request::post(format!("/trireme/callback?to={query}")).body(Vec::new());
    let answer = timeout(REQUEST_TIMEOUT, client.request_text(request.map_err(Error::api(failed()))?)).await;
    match answer.map_err(Error::api(failed()))? {
        Ok(_) => Ok(Some(matches!(timeout(ACCEPT_TIMEOUT, listener.accept()).await, Ok(Ok(_))))),
        Err(kube::Error::Api(status)) if status.code == 403 => Ok(None),
        Err(error) => Err(Error::api(failed())(error)),
    }
}

#[cfg(test)]
mod tests {
    use axum::{Router, extract::RawQuery, routing::post};
    use http::StatusCode;
    use tokio::net::TcpStream;
    use tokio_util::sync::CancellationToken;

    use super::*;
    use crate::api::insecure_client;

    async fn listen() -> (TcpListener, SocketAddr) {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let address = listener.local_addr().unwrap();
        (listener, address)
    }

    /// A client for a mock API server that connects to the requested address and responds with `code`.
    async fn api_server(code: StatusCode) -> Client {
        let callback = async move |RawQuery(query): RawQuery| {
            TcpStream::connect(query.unwrap().trim_start_matches("to=")).await.unwrap();
            code
        };
        let (listener, address) = listen().await;
        let router = Router::new().route("/trireme/callback", post(callback));
        tokio::spawn(serve::http(listener, router, CancellationToken::new()));
        insecure_client(&format!("http://{address}")).unwrap()
    }

    #[tokio::test]
    async fn only_a_connection_to_this_host_counts() {
        let ((here, own), (_another_host, other)) = (listen().await, listen().await);
        let client = api_server(StatusCode::OK).await;
        assert_eq!(probe(&client, &here, other).await.unwrap(), Some(false));
        assert_eq!(probe(&client, &here, own).await.unwrap(), Some(true));
        assert_eq!(probe(&api_server(StatusCode::FORBIDDEN).await, &here, other).await.unwrap(), None);
    }
}
