//! Names the claims whose data are on a host that leaves or is removed, with the commands that bring them to another.

use std::{fs, path::Path, time::Duration};

use cluster::api::connect;
use host_base::{Error, Result, StepProgress, os::files, waiting::poll};
use host_config::setup::Setup;
use k8s_openapi::api::core::v1::PersistentVolume;
use kube::{Api, Client};
use machine::cleanup::LOCAL_VOLUMES;
use meta::rules::local_volume::{Kind, is_name};
use tokio::{runtime::Handle, time::timeout};
use volume_model::{
    BackupRef,
    disk::{LABELS, Label},
};

use super::{context::list, notes};

const API_TIMEOUT: Duration = Duration::from_secs(10);
/// The time that claims get to follow their evicted pods to their standbys.
pub const MOVE_TIMEOUT: Duration = Duration::from_secs(60);
const POLL_INTERVAL: Duration = Duration::from_millis(250);

/// A claim with its data on the host.
#[derive(Debug, Eq, Ord, PartialEq, PartialOrd)]
pub struct Resident {
    namespace: String,
    name: String,
    last_backup: Option<BackupRef>,
    pub has_standby: bool,
}

impl Resident {
    /// The names are checked, because they become part of a command.
    fn new(claim: &str, last_backup: Option<BackupRef>) -> Option<Self> {
        let (namespace, name) =
            claim.split_once('/').filter(|(namespace, name)| is_name(namespace) && is_name(name))?;
        Some(Self { namespace: namespace.into(), name: name.into(), last_backup, has_standby: false })
    }
}

/// The bound claims on a host.
pub async fn claims_on(client: &Client, host: &str) -> Result<Vec<Resident>> {
    let listed = timeout(API_TIMEOUT, list(Api::all(client.clone())))
        .await
        .map_err(Error::api("list the volumes"))??;
    let resident = |volume: &PersistentVolume| {
        let record =
            notes::record(volume).filter(|record| record.at.host == host && notes::is_bound(volume))?;
        Some(Resident {
            has_standby: record.standby().is_some(),
            ..Resident::new(&notes::claim_name(volume)?, record.last_backup)?
        })
    };
    Ok(listed.iter().filter_map(resident).collect())
}

/// The claims whose current copies are in the directory `volumes`, by their labels.
fn claims_in(volumes: &Path) -> Vec<Resident> {
    let resident = |folder: &Path| {
        let name = folder.file_name()?.to_str().filter(|name| Kind::of(name) != Kind::Snapshot)?;
        let label: Label = serde_json::from_slice(&fs::read(volumes.join(LABELS).join(name)).ok()?).ok()?;
        let claim = label.claim.as_ref().filter(|_| label.is_current())?;
        Some(Resident { has_standby: label.standby.is_some(), ..Resident::new(claim, None)? })
    };
    let mut found: Vec<_> =
        files::entries(volumes).iter().flatten().filter_map(|folder| resident(folder)).collect();
    found.sort();
    found
}

/// The notice for this host. A worker may not list volumes, and reads its disk.
pub fn before_leaving(setup: &Setup, handle: &Handle) -> String {
    let host = &setup.host;
    let listed =
        handle.block_on(async { claims_on(&connect(&host.paths.admin_conf()).await?, &host.name).await });
    moves(&host.name, &listed.unwrap_or_else(|_| claims_in(&host.paths.kubelet.join(LOCAL_VOLUMES))))
}

/// Waits until the claims with standbys have followed their evicted pods. One without a pod stays.
pub async fn wait_for_standbys(setup: &Setup, progress: &mut StepProgress) {
    let volumes = setup.host.paths.kubelet.join(LOCAL_VOLUMES);
    let look = async || match claims_in(&volumes).iter().find(|claim| claim.has_standby) {
        Some(claim) => Err(format!("the claim {}/{} moves to its standby", claim.namespace, claim.name)),
        None => Ok(()),
    };
    let _ = poll("the standbys", MOVE_TIMEOUT, POLL_INTERVAL, progress, look).await;
}

/// The notice for a host that still works; empty without claims.
pub fn moves(host: &str, claims: &[Resident]) -> String {
    let heading = format!(
        "These claims have their data on {host}. The data stay on its disk, and their pods wait until it joins again under \
         that name. To keep the pods running, first move each claim, on a master:"
    );
    notice(&heading, claims, |Resident { namespace, name, has_standby, .. }| {
        let remark = if *has_standby { "    # it also follows its evicted pods to its standby" } else { "" };
        format!("trireme volume move {name} --namespace {namespace}{remark}")
    })
}

/// The notice for a host that is lost; empty without claims.
pub fn restores(host: &str, claims: &[Resident]) -> String {
    let heading = format!(
        "These claims have their data on {host}. Unless they fail over, their pods wait until it joins again under that \
         name; trireme volume move then takes them elsewhere. If its disk is lost:"
    );
    notice(&heading, claims, |Resident { namespace, name, last_backup, has_standby }| match last_backup {
        _ if *has_standby => format!(
            "trireme volume failover {name} --namespace {namespace}    # gives up the writes that its standby lacks"
        ),
        Some(backup) => format!(
            "trireme volume restore {name} --namespace {namespace}    # its backup of {:.0}",
            backup.time
        ),
        None => "it has no backup".into(),
    })
}

fn notice(heading: &str, claims: &[Resident], advice: impl Fn(&Resident) -> String) -> String {
    let lines: String = claims
        .iter()
        .map(|claim| format!("  {}/{}: {}\n", claim.namespace, claim.name, advice(claim)))
        .collect();
    if lines.is_empty() { lines } else { format!("\n{heading}\n{lines}\n") }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn a_worker_names_the_claims_of_its_current_copies() {
        let volumes = tempfile::tempdir().unwrap();
        assert_eq!(moves("w1", &claims_in(volumes.path())), "");
        fs::create_dir(volumes.path().join(LABELS)).unwrap();
        let folders = [
            ("a", "shop/db", json!("current")),
            ("b", "shop/old", json!({"replaced": "w2/b"})),
            ("c", "shop/x;y", json!("current")),
        ];
        for (folder, claim, role) in folders {
            let label =
                json!({"volume": folder, "claim": claim, "capacity": 1, "generation": 0, "role": role});
            fs::create_dir(volumes.path().join(folder)).unwrap();
            fs::write(volumes.path().join(LABELS).join(folder), label.to_string()).unwrap();
        }
        let text = moves("w1", &claims_in(volumes.path()));
        assert!(
            text.ends_with("on a master:\n  shop/db: trireme volume move db --namespace shop\n\n"),
            "{text}"
        );
    }
}
