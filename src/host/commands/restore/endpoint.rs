//! The endpoint of a restored cluster, and how its workers find it.
//!
//! Invariant: the masters serve a virtual IP only if the cluster had one, or `--endpoint` asks for one.

use std::net::IpAddr;

use backup::file::Contents;
use host_base::{Error, Result, os::address};
use host_config::{
    components::{API_PORT, Cluster, host_of, is_master_address, url},
    settings::Settings,
};
use machine::virtual_ip::unused_address;
use serde::{Deserialize, Serialize};

/// The way in which hosts and users reach a cluster's API.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
pub(super) enum Endpoint {
    /// No endpoint: each worker balances over these masters.
    Masters(Vec<IpAddr>),
    /// A URL whose address the masters serve as a virtual IP.
    Virtual(String, IpAddr),
    /// The URL of the operator's DNS name or load balancer.
    External(String),
    /// A URL in a backup that does not record whether it is a virtual IP.
    Unrecorded(String),
}

/// The place to which the host name or address in a URL leads from this host.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Place {
    /// An address in this host's subnet that no host has.
    Unused(IpAddr),
    /// An address in this host's subnet that another host has.
    Neighbour(IpAddr),
    /// This host, or another network.
    Elsewhere,
}

/// Probes the network for the place of a URL.
pub(super) fn locate(url: &str) -> Result<Place> {
    if let Some(address) = unused_address(url)? {
        return Ok(Place::Unused(address));
    }
    Ok(match address::resolve(url).map(|server| server.ip()) {
        Some(address) if address::is_neighbour(address)? => Place::Neighbour(address),
        _ => Place::Elsewhere,
    })
}

fn is_name(url: &str) -> bool {
    host_of(url).is_some_and(|host| host.parse::<IpAddr>().is_err())
}

impl Endpoint {
    pub(super) fn of_backup(contents: &Contents) -> Self {
        let url = contents.endpoint.clone();
        match contents.virtual_address {
            Some(address) => Self::Virtual(url, address),
            None if !contents.masters.is_empty() => Self::Masters(contents.masters.clone()),
            None if contents.settings == Settings::default() && !is_name(&url) => Self::Unrecorded(url),
            None => Self::External(url),
        }
    }

    /// The endpoint of a master whose kubeconfigs have `url`.
    pub(super) fn of_master(url: String, cluster: &Cluster) -> Self {
        match cluster.virtual_address {
            Some(address) => Self::Virtual(url, address),
            None if is_master_address(&url, &cluster.masters) => {
                Self::Masters(cluster.servers().iter().map(|master| master.address).collect())
            }
            None => Self::External(url),
        }
    }

    /// The URLs that kubeconfigs may have.
    pub(super) fn urls(&self) -> Vec<String> {
        match self {
            Self::Masters(masters) => masters.iter().map(|master| url(*master, API_PORT)).collect(),
            Self::Virtual(url, _) | Self::External(url) | Self::Unrecorded(url) => vec![url.clone()],
        }
    }

    /// The URL for new kubeconfigs.
    pub(super) fn url(&self) -> String {
        self.urls().into_iter().next().unwrap_or_default()
    }

    pub(super) fn virtual_address(&self) -> Option<IpAddr> {
        match self {
            Self::Virtual(_, address) => Some(*address),
            _ => None,
        }
    }

    /// The endpoint that follows this one after a restore on the host with `address`. `given` is the URL of
    /// `--endpoint`. `is_held` says that the cluster's own masters may still hold its virtual IP.
    pub(super) fn next(
        &self,
        given: Option<&str>,
        address: IpAddr,
        is_held: bool,
        locate: impl Fn(&str) -> Result<Place>,
    ) -> Result<Self> {
        let (none, wanted) = (Self::Masters(vec![address]), given.map_or_else(|| self.url(), str::to_owned));
        if wanted == none.url() {
            return Ok(none);
        }
        let by_place = |place| match place {
            Place::Unused(address) => Self::Virtual(wanted.clone(), address),
            _ => Self::External(wanted.clone()),
        };
        match self {
            Self::Virtual(url, _) if *url == wanted && is_held => Ok(self.clone()),
            Self::Virtual(url, former) if *url == wanted => match locate(url)? {
                Place::Neighbour(used) if used == *former => Err(Error::Refused(format!(
                    "{used} was the cluster's virtual IP, and another host has it now. On a former master, run \
                     systemctl disable --now trireme-keepalived trireme-haproxy trireme. Otherwise give another \
                     --endpoint; with --endpoint {address}, the cluster has none"
                ))),
                Place::Elsewhere if given.is_none() && !is_name(url) => Ok(none),
                place => Ok(by_place(place)),
            },
            _ if given.is_some() => locate(&wanted).map(by_place),
            Self::Unrecorded(url) => Ok(by_place(locate(url).unwrap_or(Place::Elsewhere))),
            Self::Masters(_) => Ok(none),
            _ => Ok(self.clone()),
        }
    }

    /// The command with which workers that use `former` find this endpoint; `None` if they need none.
    pub(super) fn move_command(&self, former: &Self) -> Option<String> {
        let is_known = match (self, former) {
            (Self::Masters(new), Self::Masters(old)) => new.iter().any(|address| old.contains(address)),
            (_, Self::Masters(_)) => false,
            _ => self.url() == former.url(),
        };
        (!is_known).then(|| match self {
            Self::Masters(_) => format!("trireme move --master {}", host_of(&self.url()).unwrap_or_default()),
            _ => format!("trireme move --endpoint {}", self.url().trim_start_matches("https://")),
        })
    }

    /// A description for the operator, with the change since `former`.
    pub(super) fn describe(&self, former: &Self) -> String {
        let url = self.url();
        match (self, former) {
            (Self::Masters(_), Self::Virtual(_, lost)) if former.url() != url => {
                format!("none: the API is at {url}, and no longer at the virtual IP {lost}")
            }
            (Self::Masters(_), _) => format!("none: the API is at {url}"),
            (Self::Virtual(_, address), _) => format!("{url}; this host takes {address} as a virtual IP"),
            _ => format!("{url}, which must lead to port {API_PORT} of this host"),
        }
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::{Endpoint::*, *};

    const NAME: &str = "https://api.test:6443";
    const VIP: &str = "https://10.0.0.100:6443";

    fn ip(last: u8) -> IpAddr {
        [10, 0, 0, last].into()
    }

    /// The endpoint and the workers' command after a restore at 10.0.0.9.
    fn restored(former: &Endpoint, given: Option<&str>, place: Place) -> (Endpoint, String) {
        let next = former.next(given, ip(9), false, |_| Ok(place)).unwrap();
        let command = next.move_command(former).unwrap_or_default();
        (next, command)
    }

    #[test]
    fn a_cluster_without_an_endpoint_stays_without_one() {
        let moved = (Masters(vec![ip(9)]), "trireme move --master 10.0.0.9".to_owned());
        for place in [Place::Unused(ip(1)), Place::Elsewhere] {
            assert_eq!(restored(&Masters(vec![ip(1)]), None, place), moved);
        }
        assert_eq!(restored(&Masters(vec![ip(1), ip(9)]), None, Place::Elsewhere), (moved.0, String::new()));
    }

    #[test]
    fn a_virtual_ip_is_kept_only_in_its_subnet() {
        let former = Virtual(VIP.into(), ip(100));
        assert_eq!(restored(&former, None, Place::Unused(ip(100))), (former.clone(), String::new()));
        let (next, command) = restored(&former, None, Place::Elsewhere);
        assert_eq!(command, "trireme move --master 10.0.0.9");
        assert!(next.describe(&former).contains("no longer at the virtual IP 10.0.0.100"));
        let taken = |is_held| former.next(None, ip(9), is_held, |_| Ok(Place::Neighbour(ip(100))));
        assert!(taken(false).unwrap_err().to_string().contains("another host has it now"));
        assert_eq!(taken(true).unwrap(), former);
    }

    #[test]
    fn the_name_of_a_virtual_ip_is_followed() {
        let former = Virtual(NAME.into(), ip(100));
        assert_eq!(restored(&former, None, Place::Unused(ip(50))).0, Virtual(NAME.into(), ip(50)));
        assert_eq!(restored(&former, None, Place::Elsewhere), (External(NAME.into()), String::new()));
    }

    #[test]
    fn the_address_of_a_stopped_balancer_or_a_dead_master_is_not_taken() {
        for former in [External(NAME.into()), External(VIP.into())] {
            assert_eq!(restored(&former, None, Place::Unused(ip(100))), (former, String::new()));
        }
    }

    #[test]
    fn a_given_endpoint_is_honoured() {
        let other = "https://10.0.0.50:6443";
        for former in [Masters(vec![ip(9)]), Virtual(VIP.into(), ip(100)), External(NAME.into())] {
            let command = "trireme move --endpoint 10.0.0.50:6443".to_owned();
            let unused = restored(&former, Some(other), Place::Unused(ip(50)));
            assert_eq!(unused, (Virtual(other.into(), ip(50)), command.clone()));
            let used = restored(&former, Some(other), Place::Neighbour(ip(50)));
            assert_eq!(used, (External(other.into()), command));
            let own = restored(&former, Some("https://10.0.0.9:6443"), Place::Elsewhere);
            assert_eq!(own.0, Masters(vec![ip(9)]));
        }
    }

    #[test]
    fn a_backup_of_the_first_release_gets_its_virtual_ip() {
        let mut contents = json!({"format": 1, "made": "2026-11-25T17:40:00Z", "endpoint": VIP, "pki": {}});
        let read = |json: &serde_json::Value| Endpoint::of_backup(&Contents::deserialize(json).unwrap());
        assert_eq!(restored(&read(&contents), None, Place::Unused(ip(100))).0, Virtual(VIP.into(), ip(100)));
        contents["settings"] = json!(Settings::of_new_cluster());
        assert_eq!(read(&contents), External(VIP.into()));
    }
}
