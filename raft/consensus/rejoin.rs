//! What a member asks the others before it takes part: where its place is, whether it was there before, and, when
//! its data was lost, to be given a new place.
//!
//! Keeps true: a member without the memory of its votes and confirmations never answers under the number that made
//! them; the number it gets instead is new, and it has no data when it takes it; what is left of the old data is set
//! aside only when the group has agreed. Nothing here forms a group. What the group does is `members.rs`.

use crate::{
    consensus::{
        local::Local,
        members::{self, Known},
    },
    error::Error,
    flags::Config,
    identity::{self, Identity},
    network::{
        lane,
        messages::{Hello, Listed, Refusal, Replacement, Reply, Roster},
        transport::Transport,
    },
};
use std::{collections::BTreeSet, io, path::Path, time::Duration};
use tokio::time::{Instant, sleep};

/// How long all other members are waited for before the first start goes on with those that answer.
const JOIN: Duration = Duration::from_secs(5);
/// How long a majority of the others may take to agree on a replacement.
const REPLACE: Duration = Duration::from_secs(30);
/// How often a member that waits for the group asks whether it is still waited for.
const LOOK: Duration = Duration::from_secs(1);
/// Pause between two rounds of questions.
const PAUSE: Duration = Duration::from_millis(100);

/// What the others know of a member.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Standing {
    /// Nobody has formed a group.
    NoGroup,
    /// There is a group, which waits for it.
    Awaited,
    /// It was there before, or somebody else is in its place now.
    Known,
}

/// The peer URLs of the others, as the flags have them.
fn others(config: &Config) -> BTreeSet<String> {
    let own = config.own_urls();
    let urls = config.initial.values().flat_map(|peer| &peer.urls);
    urls.filter(|url| !own.contains(url)).cloned().collect()
}

/// Who has this member's place.
fn holder<'a>(config: &Config, roster: &'a Roster) -> Option<&'a Listed> {
    let own = config.own_urls();
    roster.members.iter().find(|member| member.urls.iter().any(|url| own.contains(url)))
}

/// Where else members are.
fn more<'a>(config: &Config, roster: &'a Roster) -> impl Iterator<Item = String> + 'a {
    let own = config.own_urls();
    let urls = roster.members.iter().flat_map(|member| member.urls.clone());
    urls.filter(move |url| !own.contains(url))
}

/// The cluster and the number of a member that was added, from whoever leads: others may not have heard of it yet, or
/// know who was there before.
pub(crate) async fn place(config: &Config, transport: &Transport) -> Result<(Roster, u64), Error> {
    let mut others = others(config);
    let start = Instant::now();
    loop {
        for url in others.clone() {
            match lane::roster(transport, &url).await {
                Ok(roster) => match holder(config, &roster).map(|this| this.id) {
                    Some(id) if roster.certain => return Ok((roster, id)),
                    _ => others.extend(more(config, &roster)),
                },
                Err(error) => tracing::debug!(url, %error, "waiting for a member"),
            }
        }
        if start.elapsed() > JOIN {
            return Err(Error::NotAdded { urls: config.own_urls() });
        }
        sleep(PAUSE).await;
    }
}

/// Looks after a member that is not where the group looked for it when it was last there: it may have moved, and the
/// others be told of it by now or not. The directory of another member is refused, and the copy of one that runs.
pub(crate) async fn moved(config: &Config, transport: &Transport, local: &Local) -> Result<(), Error> {
    let (this, own) = (config.id, config.own_urls().join(","));
    let (mine, known): (Vec<Known>, Vec<Known>) =
        members::known(&local.membership()).into_iter().partition(|member| member.id == this);
    let before: Vec<String> = mine.into_iter().flat_map(|member| member.urls).collect();
    if before.is_empty() || config.own_urls().iter().any(|url| before.contains(url)) {
        return Ok(());
    }
    let foreign = |problem: String| Err(Error::foreign(&config.flags.data_dir, problem));
    let mut others = others(config);
    if known.is_empty() && !others.is_empty() && !config.joins() {
        return foreign("knows no member but its own, where --initial-cluster names others".into());
    }
    for url in &before {
        let hello = Hello { cluster: config.cluster, from: this, to: this };
        if lane::greet(transport, url, hello, local.machine.levels.spoken).await.is_some() {
            return foreign(format!("is the copy of another: member {this:x} runs at {url}"));
        }
    }
    others.extend(known.into_iter().flat_map(|member| member.urls));
    match tenant(config, transport, &others).await {
        Some(found) if found == (config.cluster, this) => {}
        Some((cluster, id)) => {
            let here = format!("at {own} is member {id:x} of cluster {cluster:x}");
            return foreign(format!(
                "belongs to member {this:x} of cluster {:x}, and {here}",
                config.cluster
            ));
        }
        None => {
            let before = before.join(",");
            tracing::warn!(
                "the others look for this member at {before}: etcdctl member update {this:x} --peer-urls={own}"
            );
        }
    }
    Ok(())
}

/// The cluster and the number of the member that is at this one's URLs, by the word of whoever leads.
async fn tenant(config: &Config, transport: &Transport, others: &BTreeSet<String>) -> Option<(u64, u64)> {
    let start = Instant::now();
    while !others.is_empty() && start.elapsed() < JOIN {
        for url in others {
            let Ok(roster) = lane::roster(transport, url).await else { continue };
            let found = holder(config, &roster).map(|this| (roster.cluster, this.id));
            if roster.certain && (found.is_some() || roster.cluster == config.cluster) {
                return found;
            }
        }
        sleep(PAUSE).await;
    }
    None
}

/// Watches over a member that waits for its first word from the group: returns when whoever leads says that its place
/// is another's, or nobody's. A member with a word from the group is told by itself.
pub(crate) async fn forgotten(config: &Config, transport: &Transport, local: &Local) -> Error {
    let path = || config.flags.data_dir.clone();
    let mut others = others(config);
    while local.membership().nodes().next().is_none() {
        sleep(LOOK).await;
        for url in others.clone() {
            let Ok(roster) = lane::roster(transport, &url).await else { continue };
            others.extend(more(config, &roster));
            match holder(config, &roster).map(|this| this.id) {
                _ if !roster.certain || roster.cluster != config.cluster => {}
                None => return Error::Removed { path: path() },
                Some(id) if id != config.id => {
                    return Error::AlreadyBootstrapped { name: config.flags.name.clone(), path: path() };
                }
                Some(_) => {}
            }
        }
    }
    std::future::pending().await
}

/// Asks the others until all answered, or the time is over and at least one did (alone there is nobody to ask). A
/// restored member is not taken for another one that was there before if they know it by its own `instance`; who was
/// not restored was there before if the others are a restored cluster that has a place for it.
pub(crate) async fn standing(config: &Config, transport: &Transport, instance: Option<u64>) -> Standing {
    let others = others(config);
    let (mut answered, mut strangers) = (BTreeSet::new(), BTreeSet::new());
    let mut group = false;
    let start = Instant::now();
    while answered.len() < others.len() && (answered.is_empty() || start.elapsed() < JOIN) {
        for url in &others {
            let roster = match lane::roster(transport, url).await {
                Ok(roster) => roster,
                Err(error) => {
                    tracing::debug!(url, %error, "waiting for a member");
                    continue;
                }
            };
            if roster.cluster != config.cluster {
                let same = instance.is_none() && roster.token == config.token;
                if same && holder(config, &roster).is_some() {
                    return Standing::Known;
                }
                if strangers.insert(url) {
                    tracing::warn!(
                        url,
                        "cluster ID mismatch: is --initial-cluster or its token another there, or does the cluster \
                         not know yet that this member has moved (etcdctl member update)?"
                    );
                }
                continue;
            }
            group |= !roster.members.is_empty();
            match holder(config, &roster) {
                // Who lags behind knows who was there before.
                Some(this) if this.id != config.id && !roster.certain => continue,
                Some(this) if this.id != config.id => return Standing::Known,
                Some(this) if this.instance.is_some_and(|at| Some(at) != instance) => {
                    return Standing::Known;
                }
                _ => _ = answered.insert(url),
            }
        }
        sleep(PAUSE / 2).await;
    }
    if group { Standing::Awaited } else { Standing::NoGroup }
}

/// Has the group give a new number to a member whose data was lost, and makes the empty directory of that number. The
/// error says why that cannot be.
pub(crate) async fn replace(config: &Config) -> io::Result<()> {
    let transport = Transport::new(config.peer_tls.clone()).map_err(io::Error::other)?;
    let own = config.own_urls();
    let id = config.new_number(&own);
    let mut others = others(config);
    if others.is_empty() {
        return Err(io::Error::other("there are no other members"));
    }
    let mut why = io::Error::other("no other member answers");
    let start = Instant::now();
    while start.elapsed() < REPLACE {
        for url in others.clone() {
            match ask(config, &transport, &url, id).await {
                Ok(Asked::Done(roster)) => return begin_again(config, &roster, id),
                Ok(Asked::Refused(reason, urls)) => {
                    others.extend(urls);
                    why = io::Error::other(reason);
                }
                Err(error) => tracing::debug!(url, %error, "waiting for a member"),
            }
        }
        sleep(PAUSE).await;
    }
    Err(why)
}

enum Asked {
    /// It is done, in this cluster.
    Done(Roster),
    /// Why not, and where else members are.
    Refused(String, Vec<String>),
}

async fn ask(config: &Config, transport: &Transport, url: &str, id: u64) -> io::Result<Asked> {
    let roster = lane::roster(transport, url).await?;
    let urls = more(config, &roster).collect();
    if !config.joins() && roster.token != config.token {
        return Ok(Asked::Refused("the others are of another cluster".into(), Vec::new()));
    }
    let Some(this) = holder(config, &roster) else {
        return Ok(Asked::Refused("the others know no member at this one's URLs".into(), urls));
    };
    if this.id == id {
        return Ok(Asked::Done(roster));
    }
    let wanted = Replacement { cluster: roster.cluster, old: this.id, id, urls: this.urls.clone() };
    match lane::replace(transport, url, wanted).await? {
        Reply::Done => Ok(Asked::Done(roster)),
        Reply::Refused(Refusal::NotLeader) => Ok(Asked::Refused("the others have no leader".into(), urls)),
        Reply::Refused(Refusal::Failed(reason)) => Ok(Asked::Refused(reason, urls)),
        other => Ok(Asked::Refused(format!("the leader of the others answered {other:?}"), urls)),
    }
}

/// Sets the old data aside and makes the directory of the new number.
fn begin_again(config: &Config, roster: &Roster, id: u64) -> io::Result<()> {
    let folder = identity::folder(&config.flags.data_dir);
    let aside = identity::set_aside(&folder)?;
    identity::write(&folder, &Identity::new(roster.cluster, id, roster.token))?;
    let aside = aside.as_deref().map(Path::display).map(tracing::field::display);
    tracing::warn!(
        member = format!("{id:x}"),
        aside,
        "this member comes back as a new one, without its old data"
    );
    Ok(())
}
