//! Writes the cluster's list of revoked credentials.
//!
//! Each master keeps a copy and merges it back, so that a restore or an undo does not make a credential valid again.

use std::{collections::BTreeMap, fs, path::Path, time::Duration};

use admin::Mode;
use futures::future::join_all;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, Config, ResourceExt};
use meta::revocation::{CONFIG_MAP, Revocations};
use serde::{Deserialize, Serialize};
use tokio::time::{sleep, timeout};

use crate::{
    Error, Result,
    cluster::{
        api::{MAX_CLOCK_SKEW_SECONDS, client_from_config, clock_skew},
        records,
    },
    config::components::{API_PORT, Master, url},
};

/// This master's copy of the list.
pub(crate) const FILE: &str = "/var/lib/trireme/revocations.json";
/// The time after which a master counts as down.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Default, Deserialize, Serialize)]
struct LocalCopy {
    /// The UID of the namespace kube-system, because a host may be restored from another cluster's backup.
    cluster: String,
    data: BTreeMap<String, String>,
}

fn parse(data: &BTreeMap<String, String>) -> Revocations {
    Revocations::from_data(|key| data.get(key).map(String::as_str))
}

pub(crate) async fn read(client: &Client) -> Result<Revocations> {
    records::read(client, CONFIG_MAP).await.map(|data| parse(&data))
}

/// Merges `new`, the cluster's list and this master's copy, and writes the result to both.
pub(crate) async fn add(client: &Client, mut new: Revocations) -> Result<()> {
    let namespace = Api::<Namespace>::all(client.clone()).get("kube-system").await;
    let cluster = namespace.map_err(Error::api("read the namespace kube-system"))?.uid().unwrap_or_default();
    let copy = local_copy();
    if copy.cluster == cluster {
        new.merge(&parse(&copy.data));
    }
    records::update(client, CONFIG_MAP, |data| {
        new.merge(&parse(data));
        data.extend(new.to_data());
    })
    .await?;
    let text = serde_json::json!(LocalCopy { cluster, data: new.to_data() }).to_string();
    // A full disk must not stop a revocation. The agent tries again.
    if let Err(error) = admin::write(Path::new(FILE), &text, Mode::Secret) {
        tracing::warn!("{}", Error::from(error).with_cause());
    }
    Ok(())
}

fn local_copy() -> LocalCopy {
    serde_json::from_slice(&fs::read(FILE).unwrap_or_default()).unwrap_or_default()
}

/// Makes the cluster's list and this master's copy equal.
pub(crate) async fn sync(client: &Client) -> Result<()> {
    if read(client).await? == parse(&local_copy().data) {
        return Ok(());
    }
    add(client, Revocations::default()).await
}

/// Revokes all that has been issued to a user. Credentials that are issued after the call are valid.
pub(crate) async fn revoke_user(config: &Config, masters: &[Master], user: &str) -> Result<()> {
    let client = client_from_config(config.clone())?;
    // Any master may have signed, so the clock that is most ahead counts.
    let leads = join_all(masters.iter().map(|master| lead_of(config, master))).await;
    let leads = || leads.iter().flatten().copied();
    let ahead = SignedDuration::from_secs(leads().fold(0, i64::max) + 1);
    let behind = SignedDuration::from_secs(leads().fold(0, i64::min) - 1);
    // The second write covers a certificate that the user has renewed while the first was under way.
    for _ in 0..2 {
        let users = [(user.to_owned(), Timestamp::now() + ahead)].into();
        add(&client, Revocations { users, ..Revocations::default() }).await?;
    }
    sleep((ahead - behind).unsigned_abs()).await;
    Ok(())
}

/// The seconds by which a master's clock is ahead of this host's.
async fn lead_of(config: &Config, master: &Master) -> Option<i64> {
    let mut config = config.clone();
    config.cluster_url = url(master.address, API_PORT).parse().ok()?;
    let skew = timeout(QUERY_TIMEOUT, clock_skew(&client_from_config(config).ok()?)).await.ok()??;
    Some(-skew.clamp(-MAX_CLOCK_SKEW_SECONDS, MAX_CLOCK_SKEW_SECONDS))
}
