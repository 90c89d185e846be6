//! Recognizes a machine that was made from a copy of a host's disk, and so has that host's credentials.
//!
//! Invariants:
//! - Neither a new machine ID nor a new address makes a copy. Both together do, or a running original.
//! - A machine that has started beside its original stays a copy when the original stops, until `trireme move`.

use std::{fs, net::IpAddr, time::Duration};

use host_base::{
    Error, Result,
    os::{address, exec},
};
use host_config::{
    components::{API_PORT, url},
    paths::MACHINE_FILE,
    setup::Setup,
};
use jiff::Timestamp;
use k8s_openapi::api::{
    coordination::v1::Lease,
    core::v1::{Event, Node},
};
use kube::{
    Api, Client,
    api::{ListParams, Patch, PatchParams, PostParams},
};
use machine::records::Record;
use serde::{Deserialize, Serialize};
use serde_json::json;
use tokio::time::{Instant, sleep, timeout};

use crate::{
    api::{connect, connect_to},
    membership,
    nodes::has_address,
};

/// Timeout for each query of the cluster. It delays a start while the cluster is down.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// The reason of the Event with which a worker's copy reports itself.
const EVENT_REASON: &str = "CopiedMachine";
/// The age at which such an Event is ignored. The copy renews it while it runs.
const EVENT_LIFETIME_SECONDS: i64 = 25;

#[derive(Debug, Default, Deserialize, PartialEq, Serialize)]
#[serde(rename_all = "camelCase")]
struct LastStart {
    machine_id: String,
    /// The host's address when its original was seen running, and the evidence.
    original: Option<(IpAddr, String)>,
}

impl LastStart {
    fn own() -> Self {
        Self { machine_id: machine_id(), original: None }
    }

    fn read() -> Self {
        Record::public(MACHINE_FILE).find().unwrap_or_default()
    }

    fn write(&self) -> Result<()> {
        Record::public(MACHINE_FILE).write(self)
    }
}

/// The result of looking for an original. Evidence is a phrase that follows "this machine is a copy of NAME: ".
#[derive(Debug, PartialEq)]
pub enum Verdict {
    /// This machine is the host.
    Original,
    /// The host has lost its address, and the cluster does not answer.
    Unknown,
    /// This machine is a copy, and the original does not run now.
    Copy(String),
    /// This machine is a copy, and the original runs.
    CopyOfRunning(String),
}

impl Verdict {
    /// The evidence of a copy.
    pub fn evidence(self) -> Option<String> {
        match self {
            Self::Copy(evidence) | Self::CopyOfRunning(evidence) => Some(evidence),
            Self::Original | Self::Unknown => None,
        }
    }
}

/// This machine's ID, as its kubelet reports it.
pub(crate) fn machine_id() -> String {
    fs::read_to_string("/etc/machine-id").unwrap_or_default().trim().to_owned()
}

/// Records that this machine is the host.
pub fn adopt() -> Result<()> {
    if is_adopted() { Ok(()) } else { LastStart::own().write() }
}

pub fn is_adopted() -> bool {
    LastStart::read() == LastStart::own()
}

/// The evidence of a copy that needs no query. `is_lost` means that the host's address is not this machine's.
pub fn recorded(setup: &Setup, is_lost: bool) -> Option<String> {
    from_record(&LastStart::read(), setup.host.address, &machine_id(), is_lost)
}

fn from_record(record: &LastStart, address: IpAddr, own_id: &str, is_lost: bool) -> Option<String> {
    match &record.original {
        Some((at, evidence)) if *at == address => Some(evidence.clone()),
        _ => (is_lost && differs(&record.machine_id, own_id))
            .then(|| format!("it has neither that host's machine ID nor its address {address}")),
    }
}

fn differs(id: &str, own_id: &str) -> bool {
    !id.is_empty() && !own_id.is_empty() && id != own_id
}

/// Looks for the original. This takes a quarter of the Lease's duration if the host's address or machine ID has
/// changed, and one request otherwise.
pub async fn examine(setup: &Setup, is_lost: bool) -> Verdict {
    let (mut record, own_id, address) = (LastStart::read(), machine_id(), setup.host.address);
    let mut running = if is_lost { answering_member(setup).await } else { None };
    let found = if running.is_none() { find_node(setup).await } else { None };
    let mut is_answered = found.is_some();
    if let Some((client, Some(node))) = &found {
        if record.machine_id.is_empty() {
            record.machine_id = reported_id(node).to_owned();
        }
        let is_elsewhere = !has_address(node, |one| one == address || address::is_local(one));
        let is_doubtful = is_lost || is_elsewhere || differs(reported_id(node), &own_id);
        if (is_doubtful || record.original.is_some()) && !is_silent(node) && !kubelet_runs() {
            let evidence = "another machine renews the Lease of that Node";
            let renewed = is_renewed(client, &setup.host.name).await;
            is_answered = renewed.is_some();
            running = (renewed == Some(true)).then(|| evidence.to_owned());
        }
    }
    if let Some(evidence) = running {
        return Verdict::CopyOfRunning(evidence);
    }
    match from_record(&record, address, &own_id, is_lost) {
        Some(evidence) => Verdict::Copy(evidence),
        None if is_lost && !is_answered && has_node(setup) => Verdict::Unknown,
        None => Verdict::Original,
    }
}

/// [`examine`] for the start of a host, which records a running original.
pub async fn examine_at_start(setup: &Setup, is_lost: bool) -> Verdict {
    let verdict = examine(setup, is_lost).await;
    if let Verdict::CopyOfRunning(evidence) = &verdict {
        // The verdict also holds on a full disk.
        let _ =
            LastStart { original: Some((setup.host.address, evidence.clone())), ..LastStart::read() }.write();
    }
    verdict
}

/// Evidence that a store member of this cluster answers at the master's address.
async fn answering_member(setup: &Setup) -> Option<String> {
    let address = setup.host.address;
    let answers = setup.host.is_master() && membership::status(setup, address).await.is_some();
    answers.then(|| format!("that master's store member answers at {address}, which is not this machine"))
}

fn has_node(setup: &Setup) -> bool {
    setup.host.is_node() && setup.host.paths.kubelet_conf().exists()
}

/// A client, and the host's Node if it exists and the kubelet may read it. `None` if no API server answers.
async fn find_node(setup: &Setup) -> Option<(Client, Option<Node>)> {
    let kubeconfig = setup.host.paths.kubelet_conf();
    let get = async |master: Option<IpAddr>| {
        let client = match master {
            Some(master) => connect_to(&kubeconfig, &url(master, API_PORT)).await,
            None => connect(&kubeconfig).await,
        };
        let client = client.map_err(drop)?;
        match Api::<Node>::all(client.clone()).get(&setup.host.name).await {
            Ok(node) => Ok((client, Some(node))),
            Err(kube::Error::Api(status)) if matches!(status.code, 401 | 403 | 404) => Ok((client, None)),
            Err(_) => Err(()),
        }
    };
    if !has_node(setup) {
        return None;
    }
    // The kubeconfig may name a load balancer or an API server on this machine, which need not run.
    let servers = [None].into_iter().chain(setup.cluster.masters.iter().map(|master| Some(master.address)));
    let first = futures::future::select_ok(servers.map(|server| Box::pin(get(server))));
    Some(timeout(QUERY_TIMEOUT, first).await.ok()?.ok()?.0)
}

fn reported_id(node: &Node) -> &str {
    let info = node.status.as_ref().and_then(|status| status.node_info.as_ref());
    info.map_or("", |info| &info.machine_id)
}

/// Whether the controller manager has noticed that no kubelet reports for a Node.
fn is_silent(node: &Node) -> bool {
    let mut all = node.status.iter().flat_map(|status| status.conditions.iter().flatten());
    all.any(|condition| condition.type_ == "Ready" && condition.status == "Unknown")
}

/// Whether this machine's kubelet runs. Its unit is also active while `trireme run` prepares it.
pub fn kubelet_runs() -> bool {
    let id = exec::systemctl(&["show", "--property=MainPID", "--value", "kubelet.service"]);
    let words = id.ok().and_then(|id| fs::read(format!("/proc/{}/cmdline", id.trim()).as_str()).ok());
    words.is_some_and(|words| words.starts_with(b"kubelet\0"))
}

/// Whether a Node's Lease changes within the time between two renewals, while this machine's kubelet does not run.
/// `None` if the API has not answered all that time, because the original may not have reached it either. No clocks are
/// compared.
async fn is_renewed(client: &Client, name: &str) -> Option<bool> {
    let api: Api<Lease> = Api::namespaced(client.clone(), "kube-node-lease");
    let get = async || {
        Some(timeout(QUERY_TIMEOUT, api.get_opt(name)).await.ok()?.ok()?.and_then(|lease| lease.spec))
    };
    // The last renewal of a kubelet that has just stopped may be on its way.
    sleep(POLL_INTERVAL).await;
    let Some(first) = get().await? else { return Some(false) };
    let seconds = first.lease_duration_seconds.unwrap_or(40).clamp(4, 240).unsigned_abs();
    let end = Instant::now() + Duration::from_secs(seconds.into()) / 4 + QUERY_TIMEOUT;
    let mut is_answered = true;
    while Instant::now() < end {
        sleep(POLL_INTERVAL).await;
        let answer = get().await;
        is_answered &= answer.is_some();
        if kubelet_runs() {
            return Some(false);
        }
        if answer.flatten().is_some_and(|now| now.renew_time != first.renew_time) {
            return Some(true);
        }
    }
    is_answered.then_some(false)
}

/// Reports this copy in an Event of the original's Node, for `trireme doctor` on the masters.
pub async fn report(setup: &Setup, own: IpAddr) {
    let Some((client, _)) = find_node(setup).await else { return };
    let (api, node) = (Api::<Event>::namespaced(client, "default"), &setup.host.name);
    let place = own.to_string();
    let name = format!("copy-at-{}", place.replace([':', '.'], "-"));
    let event = json!({
        "metadata": {"name": name}, "involvedObject": {"kind": "Node", "name": node}, "type": "Warning",
        "reason": EVENT_REASON, "source": {"component": "trireme", "host": place},
        "message": format!("The machine at {place} is a copy of this Node's host, and does not start its kubelet"),
        "lastTimestamp": Timestamp::now().strftime("%Y-%m-%dT%H:%M:%SZ").to_string(),
    });
    let write = async {
        if api.patch(&name, &PatchParams::default(), &Patch::Merge(&event)).await.is_err() {
            api.create(&PostParams::default(), &serde_json::from_value(event.clone()).ok()?).await.ok()?;
        }
        Some(())
    };
    let _ = timeout(QUERY_TIMEOUT, write).await;
}

/// The copies of workers that run now, as the original's name and the copy's address.
pub async fn reported(client: &Client) -> Result<Vec<(String, IpAddr)>> {
    let selector = ListParams::default().fields(&format!("reason={EVENT_REASON}"));
    let events = Api::<Event>::namespaced(client.clone(), "default").list(&selector).await;
    let now = Timestamp::now();
    Ok(events
        .map_err(Error::api("list Events"))?
        .items
        .into_iter()
        .filter_map(|event| copy_in(event, now))
        .collect())
}

fn copy_in(event: Event, now: Timestamp) -> Option<(String, IpAddr)> {
    let is_fresh = (now.as_second() - event.last_timestamp?.0.as_second()).abs() < EVENT_LIFETIME_SECONDS;
    // Any kubelet can write an Event, so only a valid name and an address are taken from it.
    let node = address::name(Some(event.involved_object.name?)).ok()?;
    is_fresh.then_some((node, event.source?.host?.parse().ok()?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_lease_that_cannot_be_read_does_not_show_that_the_original_is_off() {
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let client = crate::api::insecure_client(&url).unwrap();
        assert_eq!(is_renewed(&client, "w1").await, None);
    }

    #[test]
    fn only_a_recent_and_well_formed_event_names_a_copy() {
        let found = |node: &str, time: &str| {
            let event = json!({"metadata": {}, "involvedObject": {"name": node}, "source": {"host": "10.0.0.9"},
                "lastTimestamp": format!("2026-01-01T12:{time}Z")});
            copy_in(serde_json::from_value(event).unwrap(), "2026-01-01T12:01:00Z".parse().unwrap())
        };
        assert_eq!(found("w1", "00:50"), Some(("w1".into(), [10, 0, 0, 9].into())));
        assert_eq!((found("w1", "00:10"), found("w1\u{1b}[2J", "00:50")), (None, None));
    }

    #[test]
    fn a_copy_has_another_id_and_address_or_has_seen_its_original() {
        let (address, moved) = (IpAddr::from([10, 0, 0, 1]), IpAddr::from([10, 0, 0, 2]));
        let is_copy = |id: &str, original: Option<IpAddr>, is_lost| {
            let record =
                LastStart { machine_id: id.into(), original: original.map(|at| (at, "seen".into())) };
            from_record(&record, address, "own", is_lost).is_some()
        };
        assert!(is_copy("other", None, true));
        assert!(!is_copy("other", None, false), "an ID that was generated again");
        assert!(!is_copy("own", None, true), "a machine that has moved");
        assert!(!is_copy("", None, true), "a host without a record");
        assert!(is_copy("own", Some(address), true), "the original has stopped since");
        assert!(!is_copy("own", Some(moved), false), "the host was set up again");
    }
}
