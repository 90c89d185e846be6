//! The load balancer's process: the product's relay, whose mark-downs go into the history.

use std::sync::Arc;

use host_config::components::API_PORT;
use platform::net::Listener;
use relay::{Config, Relay};
use sandbox::layout::Layout;
use tokio_util::sync::CancellationToken;

use crate::history::{MarkDown, Recorder};

/// The main function of the balancer's process.
pub(super) fn run(layout: &Layout, recorder: Arc<Recorder>) -> impl Future<Output = ()> + use<> {
    let Config { servers, authority, .. } = sandbox::balancer::config(layout);
    async move {
        let Ok(listener) = Listener::bind("0.0.0.0", API_PORT).await else { return };
        let roots = serve::pem::roots(&authority).expect("the simulation has written the CA");
        let tls = serve::crypto::client().with_root_certificates(roots).with_no_client_auth();
        let relay = Relay::new(servers.clone());
        let mut states = relay.subscribe();
        let record = async {
            let mut known = states.borrow().clone();
            while states.changed().await.is_ok() {
                let now = states.borrow_and_update().clone();
                for ((old, new), server) in known.iter().zip(&now).zip(&servers) {
                    if old.mark_downs != new.mark_downs {
                        recorder.record(MarkDown { at: recorder.now(), master: server.name.clone() });
                    }
                }
                known = now;
            }
        };
        tokio::join!(relay.serve(vec![listener], tls, CancellationToken::new()), record);
    }
}
