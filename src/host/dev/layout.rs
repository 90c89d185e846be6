//! The masters' addresses, certificates and flags. The flags are those of real hosts, but for the ports.
//!
//! Invariant: the kernel chooses each port, and gives it to nobody else while the cluster runs, also while its master
//! is down.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};

use host_config::{
    components::{self, COMPONENTS, Cluster, Host, HostKind},
    paths::HostPaths,
    settings::Settings,
};
use machine::inventory;
use tokio::net::TcpSocket;

use crate::Error;

/// A port that is bound but does not listen. A master can bind it too, because both set `SO_REUSEADDR`.
pub(crate) struct Port {
    pub(crate) address: SocketAddr,
    _reservation: TcpSocket,
}

impl Port {
    fn reserve(ip: IpAddr) -> Result<Self, Error> {
        let bind = || {
            let socket = TcpSocket::new_v4()?;
            socket.set_reuseaddr(true)?;
            socket.bind(SocketAddr::new(ip, 0))?;
            Ok(Self { address: socket.local_addr()?, _reservation: socket })
        };
        bind()
            .map_err(Error::system::<std::io::Error>(format!("reserve a port on the loopback address {ip}")))
    }

    fn url(&self) -> String {
        format!("https://{}", self.address)
    }
}

/// The name and the ports of a master.
pub(crate) struct Place {
    pub(crate) name: String,
    /// Each master has its own, because the store names silent members by their addresses.
    pub(crate) ip: IpAddr,
    pub(crate) api: Port,
    store: Port,
    peer: Port,
    scheduler: Port,
    controllers: Port,
}

impl Place {
    fn reserve(number: u8) -> Result<Self, Error> {
        let ip = Ipv4Addr::new(127, 0, 0, 10 + number).into();
        Ok(Self {
            name: format!("m{number}"),
            ip,
            api: Port::reserve(ip)?,
            store: Port::reserve(ip)?,
            peer: Port::reserve(ip)?,
            scheduler: Port::reserve(ip)?,
            controllers: Port::reserve(ip)?,
        })
    }
}

pub(crate) struct Layout {
    folder: PathBuf,
    pub(crate) endpoint: String,
    pub(crate) places: Vec<Place>,
    cluster: Cluster,
}

impl Layout {
    /// Reserves the ports, and writes one set of certificates and kubeconfigs for all masters.
    pub(crate) fn create(folder: &Path, endpoint: SocketAddr, masters: u8) -> Result<Self, Error> {
        let places: Vec<Place> = (1..=masters).map(Place::reserve).collect::<Result<_, _>>()?;
        let endpoint = format!("https://{endpoint}");
        let settings = Settings::of_new_cluster();
        pki::ensure_host(&pki::Host {
            dir: folder.into(),
            shared: HostPaths::with_config(folder).pki(),
            role: pki::Role::Master,
            name: "trireme-dev".into(),
            addresses: places.iter().map(|place| place.ip).collect(),
            endpoint: endpoint.clone(),
            sans: Vec::new(),
            service_address: meta::network::nth(settings.service_network.primary(), 1),
            domain: settings.cluster_domain.clone(),
            renew: false,
        })?;
        let master = |place: &Place| components::Master { name: place.name.clone(), address: place.ip };
        let masters = places.iter().map(master).collect();
        let cluster = Cluster { token: "trireme-dev".into(), masters, settings, ..Cluster::default() };
        Ok(Self { folder: folder.into(), endpoint, places, cluster })
    }

    /// The certificate of the cluster's CA.
    pub(crate) fn authority(&self) -> PathBuf {
        HostPaths::with_config(&self.folder).ca_cert()
    }

    pub(crate) fn log(&self, place: &Place) -> PathBuf {
        self.folder.join(format!("{}.log", place.name))
    }

    /// The components of a master with their flags, as `trireme all` takes them.
    pub(crate) fn arguments(&self, place: &Place) -> Vec<String> {
        let store = self.folder.join(&place.name);
        let host = Host {
            name: place.name.clone(),
            address: place.ip,
            kind: HostKind::Master,
            runtime: Default::default(),
            paths: HostPaths { store, ..HostPaths::with_config(&self.folder) },
        };
        let lines = COMPONENTS.iter().filter_map(|component| {
            let changes = self.changes(component.program, place)?;
            let flags = change(inventory::flags(component, &self.cluster, &host), &changes);
            Some([vec![component.program.to_owned()], flags].concat())
        });
        Vec::from_iter(lines).join(&"--".to_owned())
    }

    /// The flags that differ from those of a real host; `None` for a program that does not run here.
    fn changes(&self, program: &str, place: &Place) -> Option<Vec<Change>> {
        let serving = |port: &Port| {
            vec![
                ("bind-address", Some(place.ip.to_string())),
                ("advertise-address", Some(place.ip.to_string())),
                ("secure-port", Some(port.address.port().to_string())),
                // Without it, every local user could read the metrics.
                ("client-ca-file", Some(self.authority().display().to_string())),
            ]
        };
        Some(match program {
            "store" => self.store_changes(place),
            "kube-apiserver" => {
                let others = self.places.iter().filter(|other| other.name != place.name);
                let stores = Vec::from_iter([place].into_iter().chain(others).map(|one| one.store.url()));
                let own = vec![
                    ("etcd-servers", Some(stores.join(","))),
                    // Endpoints cannot have loopback addresses.
                    ("endpoint-reconciler-type", Some("none".into())),
                ];
                [serving(&place.api), own].concat()
            }
            "kube-scheduler" => serving(&place.scheduler),
            "kube-controller-manager" => serving(&place.controllers),
            _ => return None,
        })
    }

    fn store_changes(&self, place: &Place) -> Vec<Change> {
        let members =
            Vec::from_iter(self.places.iter().map(|one| format!("{}={}", one.name, one.peer.url())));
        vec![
            ("listen-client-urls", Some(place.store.url())),
            ("advertise-client-urls", Some(place.store.url())),
            ("listen-peer-urls", Some(place.peer.url())),
            ("initial-advertise-peer-urls", Some(place.peer.url())),
            ("initial-cluster", Some(members.join(","))),
            // These ports have no TLS.
            ("listen-metrics-urls", None),
            ("metrics-bind-address", None),
        ]
    }
}

/// The name of a flag and its new value. `None` removes the flag.
type Change = (&'static str, Option<String>);

fn change(mut flags: Vec<String>, changes: &[Change]) -> Vec<String> {
    for (name, value) in changes {
        let start = format!("--{name}=");
        flags.retain(|flag| !flag.starts_with(&start));
        flags.extend(value.iter().map(|value| format!("{start}{value}")));
    }
    flags
}
