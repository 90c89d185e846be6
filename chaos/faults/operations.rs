//! Maintenance operations on a running cluster, which follow the steps in `docs/store.md`.

use std::fs;
use std::time::Duration;

use sandbox::{Host, on_each, power};

use super::{Injection, Undo, processes};
use crate::plan::CONTROL_PLANE;
use crate::script::counted;
use crate::{Error, Result, exec};

pub(super) fn require_redundancy(it: &Injection<'_>) -> Result<()> {
    it.testbed.block_on(it.testbed.script.require_redundancy(it.testbed))
}

pub(super) fn replace_member(it: &Injection<'_>) -> Result<String> {
    require_redundancy(it)?;
    let down = it.testbed.supervisor.keep_down(it.victims, &["store"]);
    it.testbed.sandbox.kill(&it.victim().name, "store")?;
    it.hold();
    let (old, new) = re_add_member(it)?;
    drop(down);
    it.testbed.wait_for_store()?;
    Ok(format!("member {old:x} was replaced by {new:x}"))
}

/// Removes the victim's member, which must not run, and adds an empty one. Returns the old and the new member ID.
pub(super) fn re_add_member(it: &Injection<'_>) -> Result<(u64, u64)> {
    let (sandbox, host) = (&it.testbed.sandbox, it.victim());
    let others: Vec<Host> = sandbox.masters().into_iter().filter(|master| master != host).collect();
    let url = host.peer_url();
    let id =
        || sandbox.members(&others).map(|all| Some(all.iter().find(|it| it.peer_urls.contains(&url))?.id));
    let old = it.testbed.wait("the member list", || Ok(id()?.ok_or("the member is not listed".into())))?;
    // A membership change may take effect even if its request fails, so check the member list for the
    // outcome.
    it.testbed.wait("the removal of the member", || match id()? {
        None => Ok(Ok(())),
        Some(_) => sandbox.etcdctl(&others, &["member", "remove", &format!("{old:x}")]).map(Err),
    })?;
    power::remove(&host.store_data())?;
    fs::write(host.joined_marker(), "").map_err(Error::file("write", host.joined_marker()))?;
    let new = it.testbed.wait("the addition of the member", || match id()? {
        Some(new) => Ok(Ok(new)),
        None => sandbox.etcdctl(&others, &["member", "add", &host.name, "--peer-urls", &url]).map(Err),
    })?;
    Ok((old, new))
}

pub(super) fn restore(it: &Injection<'_>) -> Result<String> {
    let (testbed, sandbox) = (it.testbed, &it.testbed.sandbox);
    if testbed.is_upstream() {
        return Err(Error::NoEffect("restoring etcd needs etcdutl, which this harness does not use".into()));
    }
    let snapshot = it.victim().path("snapshot.db");
    sandbox.etcdctl(&it.victims[..1], &["snapshot", "save", &snapshot])?;
    let _restart_work = Undo(|| {
        testbed.script.workloads.abandon_rounds();
        Ok(())
    });
    it.hold();
    let down = testbed.supervisor.keep_down(it.victims, &["store", "apiserver"]);
    on_each(it.victims, |host| processes::shut_down(it, host, &["apiserver"]))?;
    // With one process per host, the store members have stopped with the API servers.
    if !sandbox.spec().one_process {
        on_each(it.victims, |host| processes::shut_down(it, host, &["store"]))?;
    }
    on_each(it.victims, |host| {
        power::remove(&host.store_data())?;
        let words = sandbox.layout.restore_command(host, &snapshot);
        Ok(exec::run(&sandbox.spec().binary.display().to_string(), &words).map(drop)?)
    })?;
    drop(down);
    testbed.wait_for_store()?;
    Ok(format!("{} members were restored from one snapshot", it.victims.len()))
}

pub(super) fn compact(it: &mut Injection<'_>) -> Result<String> {
    let (sandbox, mut compactions) = (&it.testbed.sandbox, 0);
    it.pulses(Duration::from_secs(2), |_| {
        // Another fault may have taken the quorum.
        compactions += u32::from(sandbox.compact_store().is_ok());
        Ok(())
    })?;
    counted(compactions.into(), "compactions succeeded")
}

pub(super) fn rolling_restart(it: &Injection<'_>) -> Result<String> {
    for host in it.victims {
        let down = it.testbed.supervisor.keep_down(std::slice::from_ref(host), CONTROL_PLANE);
        processes::shut_down(it, host, CONTROL_PLANE)?;
        drop(down);
        it.testbed.block_on(it.testbed.script.wait_for_control_plane(it.testbed))?;
    }
    Ok(format!("{} masters were restarted", it.victims.len()))
}
