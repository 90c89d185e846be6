//! The sandbox's load balancer. It forwards TCP to all masters from the namespace `lb`, so partitions of `lb` affect
//! it.

use host_config::{
    balancer::{Balancer, Timeouts},
    components::API_PORT,
};

use super::layout::Layout;
use crate::Role;

pub(crate) fn config(layout: &Layout) -> String {
    let balancer = layout.balancer();
    let (address, namespace) = (balancer.address, balancer.namespace);
    let masters = layout.with_role(Role::Master);
    let server =
        |m: &crate::Host| (m.name.clone(), format!("{}:{API_PORT} namespace {namespace}", m.address));
    let binds =
        [format!("127.0.0.1:{}", layout.spec.port), format!("{address}:{API_PORT} namespace {namespace}")];
    if let ([master], None) = (masters.as_slice(), &layout.spec.chaos) {
        return forward(&binds, &server(master));
    }
    Balancer {
        binds: binds.into(),
        servers: masters.iter().map(server).collect(),
        authority: layout.shared().join("ca.crt"),
        timeouts: if layout.spec.has_host_timers() { Timeouts::MASTER } else { Timeouts::ONE_MACHINE },
        global: "  hard-stop-after 1s\n",
    }
    .config()
}

/// The configuration for a single master. It has no health checks, which could only close the connections of a slow
/// server.
fn forward([outside, inside]: &[String; 2], (name, server): &(String, String)) -> String {
    format!(
        "global\n  maxconn 8192\n  no strict-limits\nlisten api\n  mode tcp\n  timeout connect 10s\n  timeout client 24h\n  \
         timeout server 24h\n  option srvtcpka\n  srvtcpka-idle 2s\n  srvtcpka-intvl 2s\n  bind {outside}\n  \
         bind {inside}\n  server {name} {server}\n"
    )
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Spec;

    #[test]
    fn a_single_master_is_not_checked() {
        let text = config(&Layout::new("/repo".as_ref(), "x", Spec::new(1, 0, 7443, "/x".into())).unwrap());
        assert!(text.ends_with("  server m1 10.90.0.11:6443 namespace trireme-x-lb\n"), "{text}");
        assert!(!text.contains("check"), "{text}");
    }

    #[test]
    fn every_server_is_reached_from_the_balancers_namespace() {
        let spec = Spec::new(3, 0, 7443, "/x".into());
        let text = config(&Layout::new(std::path::Path::new("/repo"), "default", spec).unwrap());
        let servers: Vec<_> = text.lines().filter(|l| l.starts_with("  server ")).collect();
        assert_eq!(servers.len(), 12, "each as a server and as a backup, and for the checks of both");
        assert!(servers.iter().all(|l| l.contains(" namespace trireme-default-lb")), "{text}");
        assert!(text.contains("bind 127.0.0.1:7443\n"), "{text}");
    }
}
