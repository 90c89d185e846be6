//! The sandbox's load balancer: the product's relay in the namespace `lb`, so that partitions of `lb` affect it.

use std::{
    net::{Ipv4Addr, SocketAddr, TcpListener},
    os::fd::OwnedFd,
    process::Stdio,
};

use host_config::components::API_PORT;
use relay::{Backend, Config};

use crate::{Error, Host, Layout, Result, Role};

/// The name of the relay's file in the balancer's folder.
pub(crate) const CONFIG: &str = "relay.yaml";

/// The relay's configuration.
#[must_use]
pub fn config(layout: &Layout) -> Config {
    let port = |host: &Host| SocketAddr::new(host.address.into(), API_PORT);
    let server = |master: &Host| Backend { name: master.name.clone(), address: port(master) };
    Config {
        listen: vec![port(&layout.balancer())],
        servers: layout.with_role(Role::Master).iter().map(server).collect(),
        authority: layout.shared().join("ca.crt"),
    }
}

/// The port on the machine's loopback address, as the relay's standard input.
pub(crate) fn outside_port(layout: &Layout) -> Result<Stdio> {
    let port = layout.spec.port;
    let listener = TcpListener::bind((Ipv4Addr::LOCALHOST, port)).or(Err(Error::PortTaken { port }))?;
    Ok(OwnedFd::from(listener).into())
}
