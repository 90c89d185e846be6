//! The claims of a restored cluster whose local volumes are not as the store says, and the folders that it does not know.
//! On a fresh host, the claims that have a backup are handed to the volume manager.

use std::{path::Path, time::Duration};

use host_base::{Result, waiting::retry};
use kube::Client;
use meta::rules::{
    local_volume::{Kind, Location},
    storage::LOCAL_VOLUMES,
};
use serde_json::json;
use volume_manager::{
    checks,
    notes::{self, RESTORE_IF_LOST},
    survey::Survey,
};
use volume_model::{Site, Volume, World, disk::Presence};

use super::POLL_INTERVAL;

/// How long the nodes of volumes get to report to the restored cluster.
const NODE_TIMEOUT: Duration = Duration::from_secs(12);

/// The state of a volume's directory.
#[derive(Clone, Copy, Debug, Eq, PartialEq)]
enum State {
    Present,
    Missing,
    /// The volume's node is not in the cluster.
    WithoutNode,
    /// The directory is on this host, and the volume names another node.
    Renamed,
    /// The node's kubelet has not answered.
    Unknown,
    /// The volume has a backup, which is restored if the data are lost.
    BackedUp,
    /// The volume has got another folder since the restored time.
    Switched,
    /// No claim uses the folder.
    Unclaimed,
}

/// The part of the final message about volumes. `own` is this host's name. Unless it `is_fresh`, the
/// former masters are expected back, with newer data than any backup.
pub(super) async fn report(client: &Client, own: &str, is_fresh: bool) -> Result<String> {
    let world = &survey(client, own).await?;
    let claimed: Vec<&Volume> = world.volumes.values().filter(|volume| volume.claim.is_some()).collect();
    let catalog = if is_fresh && !claimed.is_empty() { checks::catalog(client).await.ok() } else { None };
    let mut lines = Vec::new();
    let mut used = Vec::new();
    for volume in claimed {
        let at =
            volume_model::newer_copy(world, volume).map_or_else(|| volume.record.at.clone(), |(_, at)| at);
        let is_here = Path::new(LOCAL_VOLUMES).join(&at.folder).is_dir();
        let mut state = state(world, volume, &at, own, is_here);
        let mut text = line(volume.claim_name(), &at);
        let backup = match &catalog {
            Some(catalog) => catalog.newest(&volume.subject()).map(|backup| backup.time),
            None => volume.record.last_backup.as_ref().map(|backup| backup.time),
        };
        let mark = |_: &_| Ok(notes::annotations(&json!({RESTORE_IF_LOST: "true"})));
        if let Some(time) = backup
            && is_fresh
            && matches!(state, State::Missing | State::WithoutNode | State::Unknown)
            && notes::edit(client, &volume.name, mark).await.is_ok()
        {
            state = State::BackedUp;
            text += &format!("; the backup of {time:.0}");
        }
        lines.push((text, state));
        used.push(at.folder);
    }
    for (at, folder) in world.folders().filter(|(at, _)| !used.contains(&at.folder)) {
        let is_standby = folder.label.as_ref().is_some_and(|label| label.is_standby());
        if folder.presence == Presence::Present && !is_standby && Kind::of(&at.folder) != Kind::Snapshot {
            let claim = folder.label.as_ref().and_then(|label| label.claim.as_deref());
            lines.push((line(claim.unwrap_or("an unknown claim"), &at), State::Unclaimed));
        }
    }
    Ok(describe(&lines))
}

async fn survey(client: &Client, own: &str) -> Result<World> {
    let awaits_host = |world: &World| {
        let hosts = world.volumes.values().map(|volume| &*volume.record.at.host);
        let mut hosts = hosts.chain(Path::new(LOCAL_VOLUMES).exists().then_some(own));
        hosts.any(|host| matches!(world.sites.get(host), Some(Site::Unconfirmed | Site::Unlisted(_))))
    };
    let look = async || match Survey::take(client).await.map(|survey| survey.world) {
        Ok(world) if awaits_host(&world) => Err(world),
        taken => Ok(taken),
    };
    let world = retry(NODE_TIMEOUT, POLL_INTERVAL, look).await.unwrap_or_else(Ok)?;
    Ok(World { set_back: Some(world.now), ..world })
}

/// The state of a volume whose current copy is `at`. `is_here` means that this host has a folder of that name.
fn state(world: &World, volume: &Volume, at: &Location, own: &str, is_here: bool) -> State {
    let has_node = !matches!(world.sites.get(&at.host), None | Some(Site::Absent(_)));
    match world.presence(at) {
        Some(Presence::Missing) => State::Missing,
        Some(_) if *at != volume.record.at => State::Switched,
        Some(_) => State::Present,
        None if at.host == own && is_here => State::Present,
        None if has_node || at.host == own => State::Unknown,
        None if is_here => State::Renamed,
        None => State::WithoutNode,
    }
}

fn line(claim: &str, at: &Location) -> String {
    format!("{claim}: {LOCAL_VOLUMES}/{} on {}", at.folder, at.host).escape_debug().to_string()
}

/// The heading of the claims in each state.
const HEADINGS: [(State, &str); 7] = [
    (State::Switched, "These claims were restored or moved after that time, and keep their present data:"),
    (
        State::Unclaimed,
        "No claim uses these folders. They stay as Released volumes. trireme volume list shows them, also those of \
         nodes that answer later:",
    ),
    (
        State::BackedUp,
        "These claims are restored from their last backups if their data are lost; kubectl describe pvc shows the \
         progress. One whose node is not ready waits until that host joins again, or until you run trireme remove for it:",
    ),
    (
        State::Missing,
        "The directories of these claims are missing, and their pods wait. Mount their disk, copy the data back, or run \
         trireme volume restore. To start a plain directory empty, create it with mkdir -p -m 777:",
    ),
    (
        State::WithoutNode,
        "These claims have their data on a former master, and their pods wait until it joins again under the same \
         name. If its disk is lost, run trireme volume restore, or delete the claim and create it again:",
    ),
    (
        State::Renamed,
        "These claims have their data on this host, but under its former name, and their pods wait. Restore again \
         with that --name:",
    ),
    (
        State::Unknown,
        "These claims could not be checked, because their nodes have not answered. One that was deleted after the \
         restored time may have no directory: its pod then waits, and kubectl describe pod says what to do:",
    ),
];

fn describe(lines: &[(String, State)]) -> String {
    let section = |(wanted, heading): (State, &str)| {
        let lines: String = lines
            .iter()
            .filter(|(_, state)| *state == wanted)
            .map(|(line, _)| format!("  {line}\n"))
            .collect();
        (!lines.is_empty()).then(|| format!("\n{heading}\n{lines}"))
    };
    HEADINGS.into_iter().filter_map(section).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_volumes_without_their_data_are_listed() {
        let volume =
            volume_manager::survey::volume(&volume_manager::example::volume(json!({})), None).unwrap();
        let at = &volume.record.at;
        let text = |site: Site, own: &str, is_here: bool| {
            let world = World { sites: [("w1".into(), site)].into(), ..World::default() };
            describe(&[(line("shop/db", at), state(&world, &volume, at, own, is_here))])
        };
        let up = |presence: &str| {
            let inventory =
                serde_json::from_value(json!({"folders": {"v.image": {"presence": presence}}})).unwrap();
            Site::Up { ready_since: None, is_cordoned: false, inventory }
        };
        let absent = || Site::Absent(jiff::Timestamp::UNIX_EPOCH);
        assert_eq!(
            [text(up("present"), "m1", false), text(up("trashed"), "m1", false), text(absent(), "w1", true)],
            [""; 3]
        );
        for (site, is_here, expect) in [
            (up("missing"), false, "are missing"),
            (absent(), false, "on a former master"),
            (absent(), true, "under its former name"),
            (Site::Unconfirmed, false, "could not be checked"),
        ] {
            let text = text(site, "m1", is_here);
            assert!(
                text.contains(expect)
                    && text.ends_with("\n  shop/db: /var/lib/kubelet/local-volumes/v.image on w1\n"),
                "{text}"
            );
        }
    }
}
