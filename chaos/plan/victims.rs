//! Resolves a step's target to hosts.

use std::collections::{BTreeMap, BTreeSet};

use sandbox::{Host, Role};

use super::Target;
use crate::history::LeaderRole;

/// Returns the hosts that a step's fault will hit, or `None` if other faults are using the hosts that it
/// needs. If the host with the targeted role is unknown or already has a fault, the seed chooses another
/// host.
pub(crate) fn choose(
    target: Target,
    seed: u64,
    hosts: &[Host],
    leaders: &BTreeMap<LeaderRole, String>,
    claimed: &BTreeSet<String>,
) -> Option<Vec<Host>> {
    let masters = hosts.iter().filter(|host| host.role == Role::Master).count();
    let (role, wanted, minimum) = match target {
        Target::Cluster => return Some(Vec::new()),
        Target::StoreLeader | Target::StoreFollower => (Some(LeaderRole::Store), 1, 1),
        Target::Pair => (Some(LeaderRole::Store), 2, 2),
        Target::Majority => (Some(LeaderRole::Store), masters / 2 + 1, 1),
        Target::AllMasters => (None, masters, 1),
        Target::AllHosts => (None, hosts.len(), 1),
        Target::ActiveScheduler => (Some(LeaderRole::Scheduler), 1, 1),
        Target::ActiveControllerManager => (Some(LeaderRole::ControllerManager), 1, 1),
        Target::AnyMaster | Target::AnyNode | Target::Balancer => (None, 1, 1),
    };
    let qualifies = |host: &&Host| match target {
        Target::AnyNode => host.node,
        Target::AllHosts => host.role != Role::Balancer,
        Target::Balancer => host.role == Role::Balancer,
        _ => host.role == Role::Master,
    };
    let mut free: Vec<Host> =
        hosts.iter().filter(qualifies).filter(|h| !claimed.contains(&h.name)).cloned().collect();
    let first = (seed as usize).checked_rem(free.len())?;
    free.rotate_left(first);
    let leader = role.and_then(|role| leaders.get(&role));
    let wants_leader = target != Target::StoreFollower;
    free.sort_by_key(|host| (Some(&host.name) == leader) != wants_leader);
    free.truncate(wanted);
    (free.len() >= minimum).then_some(free)
}

#[cfg(test)]
mod tests {
    use super::*;
    use sandbox::Spec;
    use sandbox::layout::Layout;

    #[test]
    fn targets_resolve_to_hosts_not_claimed_by_another_fault() {
        let hosts = Layout::new("/x".as_ref(), "x", Spec::new(3, 2, 1, "/x".into())).unwrap().hosts();
        let leaders =
            BTreeMap::from([(LeaderRole::Store, "m2".into()), (LeaderRole::Scheduler, "m3".into())]);
        let check = |target: Target, claimed: &[&str], expect: Option<&str>| {
            let claimed = claimed.iter().map(ToString::to_string).collect();
            let victims = choose(target, 0, &hosts, &leaders, &claimed);
            let names =
                victims.map(|all| all.into_iter().map(|host| host.name).collect::<Vec<_>>().join(" "));
            assert_eq!(names.as_deref(), expect, "{target:?} {claimed:?}");
        };
        check(Target::StoreLeader, &[], Some("m2"));
        check(Target::StoreLeader, &["m2"], Some("m1"));
        check(Target::StoreFollower, &["m1"], Some("m3"));
        check(Target::StoreFollower, &["m1", "m3"], Some("m2"));
        check(Target::ActiveScheduler, &[], Some("m3"));
        check(Target::ActiveControllerManager, &[], Some("m1"));
        check(Target::Majority, &[], Some("m2 m1"));
        check(Target::Pair, &["m1", "m3"], None);
        check(Target::AllMasters, &["m1"], Some("m2 m3"));
        check(Target::AnyNode, &["w1"], Some("w2"));
        check(Target::AnyNode, &["w1", "w2"], None);
        check(Target::Balancer, &[], Some("lb"));
    }
}
