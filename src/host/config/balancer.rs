//! The load balancer in front of the masters: the relay's and keepalived's configuration. keepalived assigns the
//! virtual IP to one master whose relay is running. In a cluster without an endpoint, each worker runs a local relay
//! for its kubelet and kube-proxy.

use std::{
    net::{IpAddr, Ipv4Addr, SocketAddr},
    path::Path,
};

use relay::{Backend, Config};

use crate::{
    components::{API_PORT, HostKind, Master, Role},
    hardening::{Service, unit_limits},
    paths::{KEEPALIVED_CONFIG, RELAY_CONFIG},
    setup::Setup,
    units::SLICE,
};

/// The URL of a worker's local load balancer, in a cluster without an endpoint. Every API server's
/// certificate includes this address.
pub const LOCAL_URL: &str = "https://127.0.0.1:6443";
/// The port of the API on every host's loopback address. k3s has the same, so a plug-in's settings carry over.
pub const LOOPBACK_PORT: u16 = 6444;

/// The relay on these addresses of a host.
fn relay(addresses: &[IpAddr], setup: &Setup) -> Config {
    let port = |address: &IpAddr| SocketAddr::new(*address, API_PORT);
    let server = |master: &Master| Backend { name: master.name.clone(), address: port(&master.address) };
    Config {
        listen: addresses.iter().map(port).collect(),
        servers: setup.cluster.servers().iter().map(server).collect(),
        authority: setup.host.paths.ca_cert(),
    }
}

/// The ID of a virtual IP in VRRP: its last byte.
pub(crate) fn router_id(address: IpAddr) -> u8 {
    match address {
        IpAddr::V4(address) => address.octets()[3].max(1),
        IpAddr::V6(address) => address.octets()[15].max(1),
    }
}

/// keepalived's configuration. A master that sends no VRRP advertisement for 0.75 s loses the virtual IP.
/// So does one whose relay stops. `vrrp_track_process` cannot show that, because it fails in a container.
fn keepalived(addresses: &[IpAddr], interface: &str) -> String {
    let instance = |address: &IpAddr| {
        format!(
            "vrrp_instance endpoint-{id} {{\n  state BACKUP\n  interface {interface}\n  virtual_router_id {id}\n  \
             priority 100\n  advert_int 0.25\n  virtual_ipaddress {{\n    {address}\n  }}\n  track_file {{\n    \
             relay\n  }}\n}}\n",
            id = router_id(*address),
        )
    };
    format!(
        "global_defs {{\n  vrrp_version 3\n}}\ntrack_file relay {{\n  file {RELAY_STATE}\n  weight 0\n  init_file 1\n}}\n{}",
        addresses.iter().map(instance).collect::<String>()
    )
}

/// The relay's unit. Operators' scripts have this name from 1.0.0, and with it a reload changes from HAProxy to the relay.
pub const RELAY_UNIT: &str = "trireme-haproxy.service";
/// The unit of keepalived.
pub const KEEPALIVED_UNIT: &str = "trireme-keepalived.service";
/// The file that keepalived watches: 0 while the relay runs, and 1 otherwise.
const RELAY_STATE: &str = "/run/trireme-haproxy.state";
/// The commands that write that file.
pub const RELAY_DROP_IN: &str = "/etc/systemd/system/trireme-haproxy.service.d/keepalived.conf";
/// The file that names the relay's newest process, in the unit's runtime directory.
const RELAY_PID: &str = "/run/trireme-haproxy/relay.pid";

/// The load balancer units that run on this host.
pub fn unit_names(setup: &Setup) -> &'static [&'static str] {
    match setup.host.kind {
        HostKind::Master | HostKind::MasterNode if !setup.cluster.virtual_addresses().is_empty() => {
            &[RELAY_UNIT, KEEPALIVED_UNIT]
        }
        // A worker has a list of masters only in a cluster without an endpoint.
        HostKind::Worker if !setup.cluster.masters.is_empty() => &[RELAY_UNIT],
        _ => &[],
    }
}

/// The names and contents of this host's load balancer units, from the paths of this program and of keepalived. The
/// distribution's own unit of keepalived is not touched.
pub fn units(setup: &Setup, program: &Path, keepalived: &Path) -> Vec<(&'static str, String)> {
    let unit = |what: &str, service: &str, kind: Service| {
        let limits = unit_limits(setup.cluster.settings.hardening, kind);
        format!(
            "[Unit]\nDescription=Trireme: {what}\nWants=network-online.target\nAfter=network-online.target\n\
             StartLimitIntervalSec=0\n\n[Service]\n{service}Restart=always\nRestartSec=1\nSlice={}\n{limits}\n\
             [Install]\nWantedBy=multi-user.target\n",
            SLICE.0
        )
    };
    let start =
        format!("{} relay --config {RELAY_CONFIG} --user nobody --pid-file {RELAY_PID}", program.display());
    // Without this setting, the kernel resets the connections that wait for a listener when it closes.
    let migrate = "-+/bin/sh -c 'echo 1 >/proc/sys/net/ipv4/tcp_migrate_req'";
    // A reload starts a second process. The first one is still the main process, and finishes its connections.
    let relay = format!(
        "Type=forking\nPIDFile={RELAY_PID}\nRuntimeDirectory=trireme-haproxy\nRuntimeDirectoryMode=0700\n\
         ExecStart={start}\nExecReload={migrate}\nExecReload={start}\nExecReload=/bin/kill -USR1 $MAINPID\n"
    );
    let keepalived = keepalived.display();
    let run = "/run/trireme-keepalived";
    // The relay may have started without its drop-in.
    let record = format!("-/bin/sh -c 'systemctl is-active --quiet {RELAY_UNIT} && echo 0 >{RELAY_STATE}'");
    let keepalived = format!(
        "ExecStartPre={record}\n\
         ExecStart={keepalived} --vrrp --dont-fork --log-console --use-file {KEEPALIVED_CONFIG} --pid {run}.pid \
         --vrrp_pid {run}-vrrp.pid\nExecReload={record}\nExecReload=/bin/kill -HUP $MAINPID\n"
    );
    let all = [
        (RELAY_UNIT, unit("the balancer in front of the masters", &relay, Service::Relay)),
        (KEEPALIVED_UNIT, unit("which master has the endpoint's address", &keepalived, Service::Keepalived)),
    ];
    all.into_iter().filter(|(name, _)| unit_names(setup).contains(name)).collect()
}

/// The paths and contents of the configurations that this host's load balancer needs. `authority` is the hash of the CA
/// bundle: with it and the release, the relay's file changes whenever the relay needs a reload.
pub fn files(setup: &Setup, interface: &str, authority: &str) -> Vec<(&'static str, String)> {
    let addresses = setup.cluster.virtual_addresses();
    let relay_file = |addresses: &[IpAddr]| {
        let release = serve::version::git_version();
        (
            RELAY_CONFIG,
            format!("# Release: {release}\n# CA bundle: {authority}\n{}", relay(addresses, setup).text()),
        )
    };
    let record = |state: u8| format!("-+/bin/sh -c 'echo {state} >{RELAY_STATE}'");
    match setup.host.role() {
        _ if unit_names(setup).is_empty() => Vec::new(),
        Role::Master => vec![
            relay_file(&addresses),
            (KEEPALIVED_CONFIG, keepalived(&addresses, interface)),
            (RELAY_DROP_IN, format!("[Service]\nExecStartPost={}\nExecStopPost={}\n", record(0), record(1))),
        ],
        Role::Worker => vec![relay_file(&[Ipv4Addr::LOCALHOST.into()])],
    }
}

/// The lines of keepalived's configuration that name its interface and its virtual IPs.
pub fn served_by(config: &str) -> impl Iterator<Item = &str> {
    config
        .lines()
        .map(str::trim)
        .filter(|line| line.starts_with("interface ") || line.parse::<IpAddr>().is_ok())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::components::{Cluster, Host};

    fn address(last: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, last])
    }

    fn setup(role: Role, virtual_address: Option<IpAddr>, masters: &[(&str, u8)]) -> Setup {
        let master = |(name, last): &(&str, u8)| Master { name: (*name).into(), address: address(*last) };
        let masters = masters.iter().map(master).collect();
        let cluster = Cluster { masters, virtual_address, ..Cluster::default() };
        let host = Host { name: "h".into(), address: address(1), ..Setup::example(role).host };
        Setup { cluster, host }
    }

    #[test]
    fn balancer_units_depend_on_role_and_virtual_ip() {
        let check = |role: Role, virtual_ip: bool, masters: &[(&str, u8)], expect: &[&str]| {
            let setup = setup(role, virtual_ip.then(|| address(100)), masters);
            let names: Vec<_> = units(&setup, Path::new("trireme"), Path::new("keepalived"))
                .into_iter()
                .map(|(name, _)| name)
                .collect();
            assert_eq!(names, expect, "{role:?} {virtual_ip} {masters:?}");
        };
        check(Role::Master, true, &[("m1", 1)], &[RELAY_UNIT, KEEPALIVED_UNIT]);
        check(Role::Master, false, &[("m1", 1)], &[]);
        check(Role::Worker, false, &[("m1", 1)], &[RELAY_UNIT]);
        check(Role::Worker, false, &[], &[]);
    }

    #[test]
    fn every_master_is_a_server() {
        for (role, virtual_ip, listen) in
            [(Role::Master, Some(address(100)), "10.0.0.100:6443"), (Role::Worker, None, "127.0.0.1:6443")]
        {
            let files = files(&setup(role, virtual_ip, &[("m1", 1), ("m2", 2)]), "eth0", "hash");
            let config: serde_json::Value = serde_saphyr::from_str(&files[0].1).unwrap();
            let expect = serde_json::json!({
                "listen": [listen],
                "servers": [{"name": "m1", "address": "10.0.0.1:6443"}, {"name": "m2", "address": "10.0.0.2:6443"}],
                "authority": "/etc/kubernetes/pki/ca.crt",
            });
            assert_eq!(config, expect);
        }
    }

    #[test]
    fn the_keepalived_config_has_the_virtual_ip_and_interface() {
        let text = keepalived(&[address(100)], "eth0");
        assert!(text.contains("  interface eth0\n  virtual_router_id 100\n"), "{text}");
        assert!(text.contains("    10.0.0.100\n"), "{text}");
    }
}
