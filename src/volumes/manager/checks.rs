//! The checks of the volumes' backups, and their result, which a ConfigMap keeps for all masters and for `trireme doctor`.

use std::collections::BTreeMap;

use backup::lineage;
use cluster::api::apply;
use host_base::Result;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::ConfigMap;
use kube::{Api, Client};
use serde::{Deserialize, Serialize};
use serde_json::json;
use volume_model::backups::{Catalog, Health};

use super::{
    context::get,
    notes,
    restic::series::{Progress, Repositories},
};

const NAMESPACE: &str = "kube-system";
const NAME: &str = "trireme-volume-backups";
const KEY: &str = "verdict";

/// The result of the checks so far.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Verdict {
    /// When the last check began.
    pub attempted: Option<Timestamp>,
    /// When the last complete check began.
    pub checked: Option<Timestamp>,
    /// The time of the newest backup that it covered.
    pub covered: Option<Timestamp>,
    /// The beginnings of the IDs of the damaged backups, by claim.
    pub damaged: BTreeMap<String, Vec<String>>,
    /// Why the last check was not completed.
    pub error: Option<String>,
    /// Why expired backups were not deleted.
    pub expiry_error: Option<String>,
    #[serde(flatten)]
    pub progress: Progress,
}

impl Verdict {
    pub async fn read(client: &Client) -> Result<Self> {
        let map = get(&Api::<ConfigMap>::namespaced(client.clone(), NAMESPACE), NAME).await?;
        Ok(map.and_then(|map| serde_json::from_str(map.data?.get(KEY)?).ok()).unwrap_or_default())
    }

    pub(super) async fn write(&self, client: &Client) -> Result<()> {
        let metadata = json!({"namespace": NAMESPACE, "name": NAME});
        let map = json!({"apiVersion": "v1", "kind": "ConfigMap", "metadata": metadata, "data": {KEY: notes::text(self)}});
        apply(client, &map.to_string()).await
    }

    /// The health of the backup with this ID and time.
    pub fn health(&self, id: &str, time: Timestamp) -> Health {
        if self.damaged.values().flatten().any(|damaged| id.starts_with(damaged)) {
            Health::Damaged
        } else if self.covered.is_some_and(|covered| time.as_second() <= covered.as_second()) {
            Health::Verified
        } else {
            Health::Unchecked
        }
    }
}

/// The backups, with their health and the cluster's lineage.
pub async fn catalog(client: &Client) -> Result<Catalog> {
    let mut backups = Repositories::open().await?.list().await?;
    let verdict = Verdict::read(client).await?;
    for backup in &mut backups {
        backup.health = verdict.health(&backup.id, backup.time);
    }
    Ok(Catalog { backups, lineage: lineage::read().await? })
}

/// Checks the repository, and records the result. `named` are the last backups of volumes, as claim and ID. Damage
/// that a repair has left is a result, and no failure: trying again at once would only repeat the downloads.
pub(super) async fn run(client: &Client, named: &[(String, String)]) -> Result<Verdict> {
    let mut verdict = Verdict::read(client).await?;
    let checked = check(&mut verdict, named).await;
    if let Err(error) = &checked {
        verdict.error = Some(error.with_cause());
    }
    verdict.write(client).await?;
    checked.map(|()| verdict)
}

async fn check(verdict: &mut Verdict, named: &[(String, String)]) -> Result<()> {
    let now = *verdict.attempted.insert(Timestamp::now());
    let repository = Repositories::open().await?;
    let findings = repository.check(&mut verdict.progress, now).await?;
    verdict.error = findings.unexplained;
    if verdict.error.is_some() {
        return Ok(());
    }
    let catalog = Catalog { backups: findings.backups, ..Catalog::default() };
    let damaged = catalog.backups.iter().filter(|backup| backup.health == Health::Damaged);
    let vanished = named.iter().filter(|(_, id)| catalog.find(id).is_none()).map(|(claim, id)| (claim, id));
    verdict.damaged.clear();
    for (claim, id) in damaged.map(|backup| (&backup.claim, &backup.id)).chain(vanished) {
        verdict.damaged.entry(claim.clone()).or_default().push(format!("{id:.8}"));
    }
    verdict.covered = catalog.backups.last().map(|backup| backup.time.min(now));
    verdict.checked = Some(now);
    Ok(())
}
