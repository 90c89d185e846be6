//! Faults of the simulated store's disks, and the operations of `docs/store.md`.

use std::fs;
use std::time::Duration;

use futures::future::{join_all, try_join_all};
use rand::seq::IndexedRandom;
use rand::{RngExt, SeedableRng};
use sandbox::{Host, power};
use simulation::disk::Faults;
use tokio::sync::oneshot;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::Injection;
use crate::script::counted;
use crate::simulator::cluster::parse;
use crate::workloads::keys;
use crate::{Error, Result};

pub(super) async fn fill(it: &Injection<'_>) -> Result<String> {
    it.machine().disk().fill(Some(&it.victim().store_data()));
    sleep(it.hold).await;
    it.machine().disk().fill(None);
    Ok("no byte stayed free".into())
}

pub(super) async fn stall(it: &mut Injection<'_>) -> Result<String> {
    let disk = it.machine().disk();
    let stall = async |length| {
        disk.set(Faults { stalled_until: simulation::elapsed() + length, ..Faults::default() });
        sleep(length).await;
    };
    Ok(format!("the disk stalled {} times", it.pulses(Duration::from_secs(2), stall).await))
}

pub(super) async fn hang(it: &Injection<'_>) -> Result<String> {
    it.machine().disk().set(Faults { stalled_until: simulation::elapsed() + it.hold, ..Faults::default() });
    sleep(it.hold).await;
    Ok(format!("no sync completed for {:.0?}", it.hold))
}

pub(super) async fn slow_syncs(it: &Injection<'_>) -> Result<String> {
    let set = |faults| it.victims.iter().for_each(|master| it.cluster.machine(master).disk().set(faults));
    set(Faults { latency: Duration::from_millis(200), ..Faults::default() });
    sleep(it.hold).await;
    set(Faults::default());
    Ok(format!("{} disks were slow", it.victims.len()))
}

pub(super) async fn compact(it: &mut Injection<'_>) -> Result<String> {
    let (cluster, mut random, mut compactions) = (it.cluster, it.random.fork(), 0);
    let masters: Vec<&Host> = cluster.script.masters().collect();
    let compact = async |_| {
        let Some(master) = masters.choose(&mut random) else { return };
        compactions += u64::from(cluster.store.compact(&master.name).await.is_ok());
    };
    it.pulses(Duration::from_secs(2), compact).await;
    counted(compactions, "compactions succeeded")
}

/// Kills the victim's member, once the store can do without its data.
async fn kill_member(it: &Injection<'_>) -> Result<()> {
    it.cluster.script.require_redundancy(it.cluster).await?;
    it.cluster.keep_down(it.victim(), &["store"]);
    it.cluster.processes(it.victim(), Some(&["store"])).into_iter().for_each(simulation::Process::kill);
    Ok(())
}

/// Starts the victim's member after the fault's duration, and waits until it has repaired itself.
async fn await_repair(it: &Injection<'_>) -> Result<()> {
    it.hold_and_release().await?;
    it.cluster.script.wait_for_store(it.cluster).await
}

pub(super) async fn wipe(it: &Injection<'_>) -> Result<String> {
    kill_member(it).await?;
    power::remove(&it.victim().store_data())?;
    await_repair(it).await.map(|()| "the data directory was deleted".into())
}

/// Corrupts a member's state, its log, or both.
pub(super) async fn damage(it: &mut Injection<'_>) -> Result<String> {
    let names = [&["state"][..], &["log"], &["state", "log"]][it.random.random_range(0..3)];
    kill_member(it).await?;
    let folder = it.victim().store_data().join("member");
    let damaged = names.iter().filter(|name| it.machine().disk().damage(&folder.join(name))).count();
    await_repair(it).await?;
    counted(damaged as u64, &format!("databases were corrupt: {}", names.join(", ")))
}

pub(super) async fn set_back(it: &Injection<'_>) -> Result<String> {
    let (cluster, data) = (it.cluster, it.victim().store_data());
    cluster.script.require_redundancy(cluster).await?;
    let set_back = it.machine().disk().snapshot(&data).map_err(Error::file("copy", &data))?;
    sleep(it.hold).await;
    // No rule of Raft saves a write whose only other copy is on a member that is down.
    cluster.script.require_redundancy(cluster).await?;
    cluster.power_off(it.victim());
    set_back().map_err(Error::file("set back", &data))?;
    cluster.boot(it.victim())?;
    cluster.script.wait_for_store(cluster).await?;
    Ok(format!("the disk was set back by {:.1?}", it.hold))
}

pub(super) async fn falsify(it: &Injection<'_>) -> Result<String> {
    it.cluster.script.require_votes(it.cluster).await?;
    it.cluster.keep_down(it.victim(), &["store"]);
    let changed =
        it.machine().disk().rewrite(&it.victim().store_data().join("member/state"), keys::falsified);
    it.cluster.processes(it.victim(), Some(&["store"])).into_iter().for_each(simulation::Process::kill);
    await_repair(it).await?;
    counted(changed, "value was changed")
}

pub(super) async fn replace_member(it: &Injection<'_>) -> Result<String> {
    kill_member(it).await?;
    let (script, store, host) = (&it.cluster.script, &it.cluster.store, it.victim());
    let other = &script.masters().find(|master| *master != host).expect("the store has three members").name;
    // A membership change may take effect even if its request fails, so the member list decides.
    let remove = async || match store.member_id(other, host).await? {
        Some(old) => store.remove_member(other, old).await.and(Err("it is still listed".into())),
        None => Ok(()),
    };
    script.wait("the removal of the member", remove).await?;
    power::remove(&host.store_data())?;
    fs::write(host.joined_marker(), "").map_err(Error::file("write", host.joined_marker()))?;
    let add = async || match store.member_id(other, host).await? {
        Some(new) => Ok(new),
        None => store.add_member(other, host).await.and(Err("it is not listed yet".into())),
    };
    let new = script.wait("the addition of the member", add).await?;
    await_repair(it).await?;
    Ok(format!("the member was replaced by {new:x}"))
}

pub(super) async fn restore(it: &Injection<'_>) -> Result<String> {
    let (cluster, file) = (it.cluster, it.victim().path("snapshot.db"));
    let snapshot =
        cluster.script.wait("a snapshot", async || cluster.store.snapshot(&it.victim().name).await).await?;
    fs::write(&file, snapshot).map_err(Error::file("write", &file))?;
    sleep(it.hold).await;
    for component in ["apiserver", "store"] {
        join_all(it.victims.iter().map(async |host| cluster.shut_down(host, &[component]).await)).await;
    }
    try_join_all(it.victims.iter().map(|host| restore_member(it, host, &file))).await?;
    it.victims.iter().try_for_each(|host| cluster.release(host))?;
    let recovered = cluster.script.wait_for_store(cluster).await;
    cluster.script.workloads.abandon_rounds();
    recovered.map(|()| format!("{} members were restored from one snapshot", it.victims.len()))
}

/// Runs `trireme store snapshot restore` on a host.
async fn restore_member(it: &Injection<'_>, host: &Host, snapshot: &str) -> Result<()> {
    power::remove(&host.store_data())?;
    let tool = match parse(&it.cluster.layout.restore_command(host, snapshot))? {
        launch::Component::Store(cli) => cli.tool,
        _ => None,
    };
    let (tool, (done, restored)) = (tool.expect("the command is a tool of the store"), oneshot::channel());
    it.cluster.machine(host).spawn("restore", async {
        let _ = done.send(raft::backup::perform(tool, CancellationToken::new()).await);
    });
    let restored = restored.await.map_err(Error::api("restore the store"))?;
    restored.map(drop).map_err(Error::api("restore the store"))
}
