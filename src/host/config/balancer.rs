//! The load balancer in front of the masters: HAProxy's and keepalived's configuration. keepalived assigns
//! the virtual IP to one master whose HAProxy is running. In a cluster without an endpoint, each worker runs
//! a local HAProxy for its kubelet and kube-proxy.
//!
//! HAProxy closes all connections to a server that it marks down, so that clients reconnect to another. A
//! server that is shutting down answers health checks with 404: it gets no new connections and finishes the
//! existing ones. Idle timeouts are a day, for `kubectl logs -f` and `exec`. TCP keep-alive detects dead
//! hosts, since a kernel acknowledges even when its server is busy. Health checks detect servers that are up
//! but unhealthy.

use std::{
    net::{IpAddr, SocketAddr},
    path::PathBuf,
};

use meta::rules::hosts::SILENT_MASTER_HEADER;

use crate::{
    components::{API_PORT, Host, HostKind, Master, Role},
    hardening::{Service, unit_limits},
    paths::{HAPROXY_CONFIG, KEEPALIVED_CONFIG},
    setup::Setup,
    units::SLICE,
};

/// HAProxy's health check. A dead host fails its first step within `timeout connect`, while a slow API server gets
/// as long as `timeout check` to pass the others.
///
/// HAProxy limits a check's TLS handshake to `timeout connect` too. So the request goes in plain HTTP to `relay`, a
/// socket of HAProxy itself, which keeps a TLS connection to each server. The port is required but unused. The last
/// rule turns the 404 of a server that is shutting down into the state in which it drains. A rule that does not match
/// waits for more data until the connection ends, so the relay closes it after a 404.
fn health_check(relay: &str) -> String {
    format!(
        r#"  option tcp-check
  tcp-check connect
  tcp-check connect addr {relay} port 1
  tcp-check send-lf "GET /readyz?shutdown=404 HTTP/1.1\r\nHost: kubernetes\r\nServer: %[srv_name]\r\n\r\n"
  tcp-check expect rstring "^HTTP/1.1 (200|404) " min-recv 13
  tcp-check expect rstring "^HTTP/1.1 200 " error-status L7OKC
"#
    )
}

/// The relay's rules for the server at `index`, which mark it down after one check of 2 s if it is frozen. A frozen master
/// differs from a busy one in that the store's leader does not hear it either, and names it in a header.
///
/// The variable is unset after an answer, 1 while none has come, and 2 if the leader also names the server.
fn freeze_rules((index, (name, rest)): (usize, &(String, String))) -> Option<String> {
    let address = rest.split(' ').next()?.parse::<SocketAddr>().ok()?.ip();
    let state = format!("var(proc.unanswered{index})");
    let is_asked = format!("{{ req.hdr(server) -m str {name} }}");
    Some(format!(
        "  http-request deny deny_status 503 if {is_asked} {{ {state} -m int 2 }} {{ srv_is_up(masters/{name}) }}
  http-request set-timeout server 2s if {is_asked} !{{ {state} -m found }}
  http-request set-{state} int(1) if {is_asked}
  http-response unset-{state} if {{ srv_name -m str {name} }}
  http-response set-{state} int(1) if {{ {state} -m found }} {{ res.hdr({SILENT_MASTER_HEADER}) -m found }}
  http-response set-{state} int(2) if {{ {state} -m found }} {{ res.hdr_ip({SILENT_MASTER_HEADER}) {address} }}
"
    ))
}

/// HAProxy's configuration.
pub struct Balancer {
    /// Listen addresses: `bind` lines without the keyword.
    pub binds: Vec<String>,
    /// The API servers: each one's name, and the rest of its `server` line.
    pub servers: Vec<(String, String)>,
    /// The CA file that verifies the API servers.
    pub authority: PathBuf,
    /// Timeouts and health check intervals.
    pub timeouts: Timeouts,
    /// Additional lines for the `global` section.
    pub global: &'static str,
}

/// The timeouts and health check intervals that decide how quickly a server is marked down.
pub struct Timeouts {
    /// HAProxy's `tcp-ut`: closes a connection whose server stops acknowledging or accepting data. Unsuitable
    /// for user streams such as `kubectl exec -i`, whose reader may pause.
    unacknowledged: Option<&'static str>,
    /// The limit for connecting to a server.
    pub connect: &'static str,
    /// The idle time before TCP probes a server, and the time between two probes.
    pub keep_alive: &'static str,
    /// The check interval of a healthy server.
    pub inter: &'static str,
    /// The check interval after a failed check.
    pub fast_inter: &'static str,
    /// The check interval of a server that is marked down.
    pub down_inter: &'static str,
    /// The number of failed checks that marks a server down.
    pub fall: u8,
}

impl Timeouts {
    /// For servers on the same machine, without network latency.
    pub const ONE_MACHINE: Self = Self {
        unacknowledged: None,
        connect: "300ms",
        keep_alive: "1s",
        inter: "200ms",
        fast_inter: "200ms",
        down_inter: "300ms",
        fall: 3,
    };
    /// For a master, which serves all clients, including users' `kubectl exec` and `kubectl logs -f`.
    pub const MASTER: Self = Self {
        unacknowledged: None,
        connect: "250ms",
        keep_alive: "2s",
        inter: "500ms",
        fast_inter: "100ms",
        down_inter: "1s",
        fall: 3,
    };
    /// For a worker's load balancer, whose only clients are the worker's own components. They reconnect to
    /// another API server, so wrongly marking a server down costs little. Connections close within a second
    /// of a master's power loss.
    const WORKER: Self = Self {
        unacknowledged: Some("1s"),
        connect: "500ms",
        keep_alive: "1s",
        inter: "300ms",
        fast_inter: "100ms",
        down_inter: "1s",
        fall: 2,
    };
}

impl Balancer {
    /// The file's text.
    #[must_use]
    pub fn config(&self) -> String {
        let Timeouts { unacknowledged, connect, keep_alive, inter, fast_inter, down_inter, fall } =
            &self.timeouts;
        // HAProxy 2.6 ignores `tcp-ut` in `default-server`.
        let limit = unacknowledged.map(|time| format!(" tcp-ut {time}")).unwrap_or_default();
        let lines = |keyword: &str, all: &[String], end: &str| {
            all.iter().map(|line| format!("  {keyword} {line}{end}\n")).collect::<String>()
        };
        // Each server is listed a second time as a backup, which HAProxy uses when all servers are marked down. This
        // helps because a server that is shutting down keeps serving until it exits, and one that is too slow for the
        // checks may still serve requests. A backup only needs an open port. Without that check, connections that
        // were made during a loss of quorum would outlive their host.
        let checked: Vec<String> = self.servers.iter().map(|(name, rest)| format!("{name} {rest}")).collect();
        let unchecked = self
            .servers
            .iter()
            .map(|(name, rest)| format!("{name}-unready {rest} no-check backup track ports/{name}"));
        let servers: Vec<String> = checked.iter().cloned().chain(unchecked).collect();
        // Sandboxes share a network namespace, so the name of the abstract socket includes the listen address.
        let address = self.binds.first().and_then(|bind| bind.split(' ').next()).unwrap_or_default();
        let relay = format!("abns@trireme-{}", address.replace([':', '[', ']'], "-"));
        format!(
            "global\n  maxconn 8192\n  log stdout format raw local0 notice\n{global}defaults\n  mode tcp\n  log global\n  \
             timeout connect {connect}\n  timeout check 4s\n  timeout client 24h\n  timeout server 24h\n  \
             timeout tunnel 24h\n  timeout client-fin 5s\n  timeout server-fin 5s\n  retries 3\n  option redispatch 1\n  \
             option clitcpka\n  option srvtcpka\n  srvtcpka-idle {keep_alive}\n  srvtcpka-intvl {keep_alive}\n  \
             srvtcpka-cnt 2\nfrontend api\n{binds}  default_backend masters\nbackend masters\n  balance roundrobin\n  \
             option allbackups\n{check}  default-server check inter {inter} fastinter {fast_inter} \
             downinter {down_inter} fall {fall} rise 1 observe layer4 error-limit 2 on-error mark-down \
             on-marked-down shutdown-sessions\n{servers}backend ports\n  \
             default-server check inter {inter} fastinter {fast_inter} downinter {fast_inter} fall {fall} rise 1\n\
             {plain}listen checks\n  mode http\n  no log\n  bind {relay}\n  \
             timeout connect 4s\n  timeout server 4s\n  retries 0\n  http-reuse always\n{freeze}  \
             use-server %[req.hdr(server)] if TRUE\n  http-response set-header Connection close if {{ status 404 }}\n  \
             default-server ssl verify required verifyhost kubernetes ca-file {ca}\n{plain}",
            global = self.global,
            binds = lines("bind", &self.binds, ""),
            freeze = self.servers.iter().enumerate().filter_map(freeze_rules).collect::<String>(),
            check = health_check(&relay),
            ca = crate::quoted(&self.authority),
            servers = lines("server", &servers, &limit),
            plain = lines("server", &checked, ""),
        )
    }
}

/// The URL of a worker's local load balancer, in a cluster without an endpoint. Every API server's
/// certificate includes this address.
pub const LOCAL_URL: &str = "https://127.0.0.1:6443";
/// The port of the API on every host's loopback address. k3s has the same, so a plug-in's settings carry over.
pub const LOOPBACK_PORT: u16 = 6444;

fn servers(masters: &[Master]) -> Vec<(String, String)> {
    let server =
        |master: &Master| (master.name.clone(), SocketAddr::new(master.address, API_PORT).to_string());
    masters.iter().map(server).collect()
}

/// HAProxy on a master. It binds a virtual IP even while another master holds it.
fn master_config(addresses: &[IpAddr], masters: &[Master], host: &Host) -> Balancer {
    Balancer {
        binds: addresses
            .iter()
            .map(|address| format!("{} transparent", SocketAddr::new(*address, API_PORT)))
            .collect(),
        servers: servers(masters),
        authority: host.paths.ca_cert(),
        timeouts: Timeouts::MASTER,
        // After a reload for changed masters, the old process gets time to finish its connections. It runs no
        // health checks, so the agent closes its connections to lost masters.
        global: "  user haproxy\n  group haproxy\n  hard-stop-after 30m\n",
    }
}

/// HAProxy on a worker.
fn worker_config(masters: &[Master], host: &Host) -> Balancer {
    Balancer {
        binds: vec![LOCAL_URL.trim_start_matches("https://").to_owned()],
        servers: servers(masters),
        authority: host.paths.ca_cert(),
        timeouts: Timeouts::WORKER,
        // The old process stops at once: it no longer runs health checks, and only the worker's components
        // use it.
        global: "  user haproxy\n  group haproxy\n  hard-stop-after 1s\n",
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
/// So does one whose HAProxy stops. `vrrp_track_process` cannot show that, because it fails in a container.
fn keepalived(addresses: &[IpAddr], interface: &str) -> String {
    let instance = |address: &IpAddr| {
        format!(
            "vrrp_instance endpoint-{id} {{\n  state BACKUP\n  interface {interface}\n  virtual_router_id {id}\n  \
             priority 100\n  advert_int 0.25\n  virtual_ipaddress {{\n    {address}\n  }}\n  track_file {{\n    \
             haproxy\n  }}\n}}\n",
            id = router_id(*address),
        )
    };
    format!(
        "global_defs {{\n  vrrp_version 3\n}}\ntrack_file haproxy {{\n  file {HAPROXY_STATE}\n  weight 0\n  init_file 1\n}}\n{}",
        addresses.iter().map(instance).collect::<String>()
    )
}

pub const PROGRAMS: [&str; 2] = ["haproxy", "keepalived"];
/// The unit of HAProxy.
pub const HAPROXY_UNIT: &str = "trireme-haproxy.service";
/// The unit of keepalived.
pub const KEEPALIVED_UNIT: &str = "trireme-keepalived.service";
/// The file that keepalived watches: 0 while HAProxy runs, and 1 otherwise.
const HAPROXY_STATE: &str = "/run/trireme-haproxy.state";
/// The commands that write that file.
pub const HAPROXY_DROP_IN: &str = "/etc/systemd/system/trireme-haproxy.service.d/keepalived.conf";
/// HAProxy's master CLI, in the unit's runtime directory.
pub const HAPROXY_SOCKET: &str = "/run/trireme-haproxy/master.sock";

/// The load balancer units that run on this host.
pub fn unit_names(setup: &Setup) -> &'static [&'static str] {
    match setup.host.kind {
        HostKind::Master | HostKind::MasterNode if !setup.cluster.virtual_addresses().is_empty() => {
            &[HAPROXY_UNIT, KEEPALIVED_UNIT]
        }
        // A worker has a list of masters only in a cluster without an endpoint.
        HostKind::Worker if !setup.cluster.masters.is_empty() => &[HAPROXY_UNIT],
        _ => &[],
    }
}

/// The names and contents of this host's load balancer units. The distribution's own HAProxy and keepalived
/// units are not touched. `programs` are the paths of the [`PROGRAMS`].
pub fn units(setup: &Setup, programs: &[PathBuf; 2]) -> Vec<(&'static str, String)> {
    let unit = |what: &str, service: &str, kind: Service| {
        let limits = unit_limits(setup.cluster.settings.hardening, kind);
        format!(
            "[Unit]\nDescription=Trireme: {what}\nWants=network-online.target\nAfter=network-online.target\n\
             StartLimitIntervalSec=0\n\n[Service]\n{service}Restart=always\nRestartSec=1\nSlice={}\n{limits}\n\
             [Install]\nWantedBy=multi-user.target\n",
            SLICE.0
        )
    };
    let [haproxy, keepalived] = programs.each_ref().map(|path| path.display());
    let haproxy = format!(
        "Type=notify\nRuntimeDirectory=trireme-haproxy\nRuntimeDirectoryMode=0700\n\
         ExecStart={haproxy} -Ws -f {HAPROXY_CONFIG} -S {HAPROXY_SOCKET}\n\
         ExecReload={haproxy} -c -q -f {HAPROXY_CONFIG}\nExecReload=/bin/kill -USR2 $MAINPID\n\
         KillMode=mixed\nSuccessExitStatus=143\n"
    );
    let run = "/run/trireme-keepalived";
    // HAProxy may have started without its drop-in.
    let record =
        format!("-/bin/sh -c 'systemctl is-active --quiet {HAPROXY_UNIT} && echo 0 >{HAPROXY_STATE}'");
    let keepalived = format!(
        "ExecStartPre={record}\n\
         ExecStart={keepalived} --vrrp --dont-fork --log-console --use-file {KEEPALIVED_CONFIG} --pid {run}.pid \
         --vrrp_pid {run}-vrrp.pid\nExecReload={record}\nExecReload=/bin/kill -HUP $MAINPID\n"
    );
    let all = [
        (HAPROXY_UNIT, unit("the balancer in front of the masters", &haproxy, Service::Haproxy)),
        (KEEPALIVED_UNIT, unit("which master has the endpoint's address", &keepalived, Service::Keepalived)),
    ];
    all.into_iter().filter(|(name, _)| unit_names(setup).contains(name)).collect()
}

/// The paths and contents of the configurations that this host's load balancer needs. `authority` is the hash of the CA
/// bundle: with it, HAProxy's file changes whenever HAProxy needs a reload.
pub fn files(setup: &Setup, interface: &str, authority: &str) -> Vec<(&'static str, String)> {
    let masters = setup.cluster.servers();
    let addresses = setup.cluster.virtual_addresses();
    let haproxy =
        |balancer: Balancer| (HAPROXY_CONFIG, format!("# CA bundle: {authority}\n{}", balancer.config()));
    let record = |state: u8| format!("-+/bin/sh -c 'echo {state} >{HAPROXY_STATE}'");
    match setup.host.role() {
        _ if unit_names(setup).is_empty() => Vec::new(),
        Role::Master => vec![
            haproxy(master_config(&addresses, &masters, &setup.host)),
            (KEEPALIVED_CONFIG, keepalived(&addresses, interface)),
            (
                HAPROXY_DROP_IN,
                format!("[Service]\nExecStartPost={}\nExecStopPost={}\n", record(0), record(1)),
            ),
        ],
        Role::Worker => vec![haproxy(worker_config(&masters, &setup.host))],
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
    use crate::components::Cluster;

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
            let names: Vec<_> =
                units(&setup, &PROGRAMS.map(PathBuf::from)).into_iter().map(|(name, _)| name).collect();
            assert_eq!(names, expect, "{role:?} {virtual_ip} {masters:?}");
        };
        check(Role::Master, true, &[("m1", 1)], &[HAPROXY_UNIT, KEEPALIVED_UNIT]);
        check(Role::Master, false, &[("m1", 1)], &[]);
        check(Role::Worker, false, &[("m1", 1)], &[HAPROXY_UNIT]);
        check(Role::Worker, false, &[], &[]);
    }

    #[test]
    fn every_master_is_a_server() {
        let check = |balancer: Balancer, expect: &[&str]| {
            let text = balancer.config();
            let found = text.lines().filter(|line| {
                ["  bind ", "  server ", "  timeout connect "].iter().any(|start| line.starts_with(start))
            });
            assert_eq!(found.map(str::trim).collect::<Vec<_>>(), expect, "{text}");
        };
        let Setup { cluster, host } = setup(Role::Master, None, &[("m1", 1), ("m2", 2)]);
        check(
            master_config(&[address(100)], &cluster.masters, &host),
            &[
                "timeout connect 250ms",
                "bind 10.0.0.100:6443 transparent",
                "server m1 10.0.0.1:6443",
                "server m2 10.0.0.2:6443",
                "server m1-unready 10.0.0.1:6443 no-check backup track ports/m1",
                "server m2-unready 10.0.0.2:6443 no-check backup track ports/m2",
                "server m1 10.0.0.1:6443",
                "server m2 10.0.0.2:6443",
                "bind abns@trireme-10.0.0.100-6443",
                "timeout connect 4s",
                "server m1 10.0.0.1:6443",
                "server m2 10.0.0.2:6443",
            ],
        );
        check(
            worker_config(&cluster.masters, &host),
            &[
                "timeout connect 500ms",
                "bind 127.0.0.1:6443",
                "server m1 10.0.0.1:6443 tcp-ut 1s",
                "server m2 10.0.0.2:6443 tcp-ut 1s",
                "server m1-unready 10.0.0.1:6443 no-check backup track ports/m1 tcp-ut 1s",
                "server m2-unready 10.0.0.2:6443 no-check backup track ports/m2 tcp-ut 1s",
                "server m1 10.0.0.1:6443",
                "server m2 10.0.0.2:6443",
                "bind abns@trireme-127.0.0.1-6443",
                "timeout connect 4s",
                "server m1 10.0.0.1:6443",
                "server m2 10.0.0.2:6443",
            ],
        );
    }

    #[test]
    fn the_keepalived_config_has_the_virtual_ip_and_interface() {
        let text = keepalived(&[address(100)], "eth0");
        assert!(text.contains("  interface eth0\n  virtual_router_id 100\n"), "{text}");
        assert!(text.contains("    10.0.0.100\n"), "{text}");
    }
}
