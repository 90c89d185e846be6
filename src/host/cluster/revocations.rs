//! Writes the cluster's list of revoked credentials.
//!
//! Each master keeps a copy and merges it back, so that a restore or an undo does not make a credential valid again.

use std::{collections::BTreeSet, time::Duration};

use futures::future::join_all;
use host_base::{Error, Result, error::warn};
use host_config::{
    components::{API_PORT, Master, url},
    paths::REVOCATIONS_FILE,
};
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::core::v1::Namespace;
use kube::{Api, Client, Config, ResourceExt};
use machine::records::Record;
use meta::{
    revocation::{CONFIG_MAP, LocalCopy, Revocations},
    rules::hosts::WIREGUARD_KEY_ANNOTATION,
};
use serde_json::json;
use tokio::time::{sleep, timeout};

use crate::{
    api::{MAX_CLOCK_SKEW_SECONDS, client_from_config, clock_skew, with_server},
    nodes, records,
};

const NODE_PREFIX: &str = "system:node:";
/// The time after which a master counts as down.
const QUERY_TIMEOUT: Duration = Duration::from_secs(2);
/// The list takes no more join tokens than this, so that its ConfigMap keeps space for other credentials.
const MAX_TOKENS: usize = 5000;

pub async fn read(client: &Client) -> Result<Revocations> {
    records::read(client, CONFIG_MAP).await.map(|data| Revocations::from_data(&data))
}

/// Merges `new`, the cluster's list and this master's copy, and writes the result to both.
pub async fn add(client: &Client, mut new: Revocations) -> Result<()> {
    let namespace = Api::<Namespace>::all(client.clone()).get("kube-system").await;
    let cluster = namespace.map_err(Error::api("read the namespace kube-system"))?.uid().unwrap_or_default();
    let copy = local_copy();
    if copy.cluster == cluster {
        new.merge(&Revocations::from_data(&copy.data));
    }
    records::update(client, CONFIG_MAP, |data| {
        new.merge(&Revocations::from_data(data));
        data.extend(new.to_data());
    })
    .await?;
    // A full disk must not stop a revocation. The agent tries again.
    warn(Record::secret(REVOCATIONS_FILE).write(&LocalCopy { cluster, data: new.to_data() }));
    Ok(())
}

fn local_copy() -> LocalCopy {
    Record::secret(REVOCATIONS_FILE).find().unwrap_or_default()
}

/// Makes the cluster's list and this master's copy equal.
pub async fn sync(client: &Client) -> Result<()> {
    let stored = read(client).await?;
    let copy = Revocations::from_data(&local_copy().data);
    if stored == copy {
        return Ok(());
    }
    let lost = copy.users.iter().filter(|(user, time)| stored.users.get(*user) < Some(time));
    for node in lost.filter_map(|(user, _)| user.strip_prefix(NODE_PREFIX)) {
        drop_tunnel_key(client, node).await?;
    }
    add(client, Revocations::default()).await
}

/// Takes a Node that a restore has brought back out of the tunnel. A node with valid credentials publishes its key again.
async fn drop_tunnel_key(client: &Client, node: &str) -> Result<()> {
    let change = json!({"metadata": {"annotations": {WIREGUARD_KEY_ANNOTATION: null}}});
    nodes::patch(client, node, change, "remove the WireGuard key of").await.map(drop)
}

/// Adds the UID of a join token's Secret to the cluster's list.
pub async fn revoke_token(client: &Client, uid: &str) -> Result<()> {
    if read(client).await?.tokens.len() >= MAX_TOKENS {
        return Err(Error::Refused("the list of revocations takes no more tokens".into()));
    }
    records::update(client, CONFIG_MAP, |data| {
        let mut list = Revocations::from_data(data);
        list.tokens.insert(uid.to_owned(), Timestamp::now());
        data.extend(list.to_data());
    })
    .await
}

/// The UIDs of revoked tokens, as far as the caller may read them. Just after a restore, only this master's copy has them all.
pub async fn revoked_tokens(client: &Client) -> BTreeSet<String> {
    let mut list = read(client).await.unwrap_or_default();
    list.merge(&Revocations::from_data(&local_copy().data));
    list.tokens.into_keys().collect()
}

/// Revokes the certificates of a node, and the tokens of its pods.
pub async fn revoke_node(config: &Config, masters: &[Master], name: &str) -> Result<()> {
    let others: Vec<Master> = masters.iter().filter(|master| master.name != name).cloned().collect();
    revoke_user(config, &others, &format!("{NODE_PREFIX}{name}")).await
}

/// Revokes all that has been issued to a user. Credentials that are issued after the call are valid.
pub async fn revoke_user(config: &Config, masters: &[Master], user: &str) -> Result<()> {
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
    let config = with_server(config.clone(), &url(master.address, API_PORT)).ok()?;
    let skew = timeout(QUERY_TIMEOUT, clock_skew(&client_from_config(config).ok()?)).await.ok()??;
    Some(-skew.clamp(-MAX_CLOCK_SKEW_SECONDS, MAX_CLOCK_SKEW_SECONDS))
}
