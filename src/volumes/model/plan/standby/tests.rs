//! The cases that the simulation lacks: zones, messages, timers, and machines that are down only in part.

use super::*;
use crate::{
    Claim, Node, Phase, Pod, Source, disk::Inventory, failover, outage, plan, protection, replication::Span,
    request,
};

fn at(second: i64) -> Timestamp {
    Timestamp::from_second(second).unwrap()
}

/// A volume with a pod on n1, at the second 1000. n2 has more space than n3.
fn cluster() -> World {
    let claim = Claim { name: "shop/db".into(), max_lag: Some(Duration::from_secs(60)), ..Claim::default() };
    let record = Record::new(Location::parse("n1/v.image").unwrap());
    let volume =
        Volume { name: "v".into(), created: at(0), capacity: 1, claim: Some(claim), kept_for: None, record };
    let site = |(host, available): (&str, u64)| {
        let inventory = Inventory { available, has_images: true, ..Inventory::default() };
        (host.into(), Site::Up { ready_since: Some(at(0)), is_cordoned: false, inventory })
    };
    let mut world = World {
        now: at(1000),
        revision: 1,
        sites: [("n1", 0), ("n2", 2 << 30), ("n3", 1 << 30)].map(site).into(),
        pods: vec![Pod { volumes: vec!["v".into()], host: Some("n1".into()), ..Pod::default() }],
        ..World::default()
    };
    folder(&mut world, &volume.record.at);
    world.volumes.insert("v".into(), volume);
    world
}

fn inventory<'a>(world: &'a mut World, host: &str) -> &'a mut Inventory {
    let Some(Site::Up { inventory, .. }) = world.sites.get_mut(host) else { panic!("{host} is not up") };
    inventory
}

fn folder<'a>(world: &'a mut World, at: &Location) -> &'a mut Folder {
    let new = Folder { presence: Presence::Present, ..Folder::default() };
    inventory(world, &at.host).folders.entry(at.folder.clone()).or_insert(new)
}

/// Performs the plan's writes and labels. Returns the steps that are left.
fn settle(world: &mut World) -> Vec<Step> {
    loop {
        match &plan(world)[..] {
            [Step::Write(name, record), ..] => {
                world.volumes.get_mut(name).unwrap().record = Record::clone(record)
            }
            [Step::Relabel(at, change), ..] => folder(world, at).label = Some(change.label.clone()),
            rest => return rest.to_vec(),
        }
    }
}

fn standby(world: &World) -> Location {
    world.volumes["v"].record.standby().unwrap().at.clone()
}

/// Gives the volume a standby with the data of this moment, if it can have one.
fn protect(world: &mut World) -> Result<String, String> {
    settle(world);
    if world.volumes["v"].record.standby().is_some() {
        folder(world, &standby(world)).replication.spans = vec![Span { from: world.now, to: world.now }];
    }
    protection(world, &world.volumes["v"]).unwrap().map(str::to_owned)
}

#[test]
fn a_standby_goes_where_the_pod_can_run_and_then_to_another_zone() {
    assert_eq!(protect(&mut cluster()).unwrap(), "n2");
    let mut world = cluster();
    let zones = [("n1", "a"), ("n2", "a"), ("n3", "b")];
    world.nodes =
        zones.map(|(host, zone)| (host.into(), Node { zone: Some(zone.into()), ..Node::default() })).into();
    assert_eq!(protect(&mut world.clone()).unwrap(), "n3");
    world.pods[0].obstacles.insert("n3".into(), "too little memory".into());
    assert_eq!(protect(&mut world).unwrap(), "n2");
}

#[test]
fn no_standby_stays_on_a_node_that_the_pod_excludes() {
    let mut world = cluster();
    assert_eq!(protect(&mut world).unwrap(), "n2");
    let first = standby(&world);
    world.pods[0].excluded = ["n2".into(), "n3".into()].into();

    let mut pending = world.clone();
    pending.pods[0].host = None;
    assert_eq!((settle(&mut pending), standby(&pending)), (Vec::new(), first.clone()));
    let mut unreachable = world.clone();
    unreachable.sites.insert("n1".into(), Site::Silent(at(1000)));
    assert_eq!((settle(&mut unreachable), standby(&unreachable)), (Vec::new(), first.clone()));

    assert!(settle(&mut world).contains(&Step::Discard(first)));
    assert!(protect(&mut world).unwrap_err().contains("n3: the pod's node selector"));
    world.pods[0].excluded.remove("n3");
    inventory(&mut world, "n2").folders.clear();
    assert_eq!(protect(&mut world).unwrap(), "n3");
}

/// Removes the pod, which has excluded these hosts.
fn scale_down(world: &mut World, excluded: Option<&str>) {
    world.pods.clear();
    let claim = world.volumes.get_mut("v").unwrap().claim.as_mut().unwrap();
    claim.last_excluded = excluded.map(|host| [host.into()].into());
}

#[test]
fn a_claim_without_a_pod_goes_only_where_its_last_one_could_run() {
    let moved = |world: &World, node| {
        let transition = request(world, &world.volumes["v"], Source::Present, node)?;
        Ok::<_, String>(transition.parts[0].to.host.clone())
    };
    let mut world = cluster();
    scale_down(&mut world, None);
    assert!(moved(&world, None).unwrap_err().contains("start one, or give --node"));
    assert!(protect(&mut world.clone()).unwrap_err().contains("no pod has shown"));
    assert_eq!(moved(&world, Some("n2")).unwrap(), "n2");

    scale_down(&mut world, Some("n2"));
    assert_eq!(moved(&world, None).unwrap(), "n3");
    assert_eq!(protect(&mut world.clone()).unwrap(), "n3");
    assert!(moved(&world, Some("n2")).unwrap_err().contains("the last pod of the claim shop/db"));

    world.pods.push(Pod { volumes: vec!["v".into()], ..Pod::default() });
    assert_eq!(moved(&world, Some("n2")).unwrap(), "n2", "a pod that waits overrules the last one");
    assert_eq!(protect(&mut world).unwrap(), "n2");
    let kept = standby(&world);
    scale_down(&mut world, Some("n2"));
    assert!(settle(&mut world).contains(&Step::Discard(kept)));
}

#[test]
fn no_copy_goes_on_to_a_node_that_has_become_excluded() {
    let mut world = cluster();
    let volume = world.volumes["v"].clone();
    let transition = request(&world, &volume, Source::Present, Some("n2")).unwrap();
    world.volumes.get_mut("v").unwrap().record = volume.record.beginning(transition);
    scale_down(&mut world, Some("n2"));
    settle(&mut world);
    assert!(world.volumes["v"].record.failure.as_ref().unwrap().why.contains("n2 must not get the data"));

    let mut world = cluster();
    inventory(&mut world, "n1").folders.clear();
    world.volumes.get_mut("v").unwrap().record.phase = Phase::Filling(Source::Claim);
    world.pods[0].host = None;
    world.pods[0].excluded.insert("n1".into());
    assert!(matches!(&plan(&world)[..], [Step::Report(_, text)] if text.contains("clone is not made")));
}

#[test]
fn an_unprotected_claim_says_why() {
    let check = |edit: fn(&mut World), expect: &str| {
        let mut world = cluster();
        world.sites.remove("n3");
        edit(&mut world);
        let why = protect(&mut world).unwrap_err();
        assert!(why.contains(expect), "{why}");
    };
    check(|world| drop(world.sites.remove("n2")), "the cluster has no other node");
    check(|world| inventory(world, "n2").available = 1, "n2: the node lacks 128 MiB");
    check(
        |world| drop(world.sites.insert("n2".into(), Site::Unlisted("upgrade it".into()))),
        "n2: upgrade it",
    );
    check(
        |world| drop(world.pods[0].obstacles.insert("n2".into(), "a taint".into())),
        "not start on node n2: a taint",
    );
    let mut world = cluster();
    protect(&mut world).unwrap();
    world.now = at(1060);
    assert!(
        protection(&world, &world.volumes["v"])
            .unwrap()
            .unwrap_err()
            .contains("slower than the pods' writes")
    );
}

fn node(world: &mut World) -> &mut Node {
    world.nodes.entry("n1".into()).or_default()
}

/// A claim that accepts 60 s, with a standby of the second 1000. Its node has last renewed its Lease at 1004, and fences
/// itself after 20 s.
fn fenced() -> World {
    let mut world = after_outage(60, Site::Silent(at(1020)));
    world.now = at(1050);
    world.pods[0].is_stateful = true;
    node(&mut world).renewed = Some(at(1004));
    node(&mut world).fences_after = Some(Duration::from_secs(20));
    world
}

#[test]
fn a_failover_needs_a_silent_machine_whose_pods_have_stopped_within_the_lag() {
    const RUNNING: &str = "may still be writing, because neither self-fencing nor the taint";
    const LAGGING: &str = "the claim accepts 60 s of lost writes";
    let check = |edit: &dyn Fn(&mut World), expect: &str| {
        let mut world = fenced();
        edit(&mut world);
        let found = match &settle(&mut world)[..] {
            [Step::Copy(job)] if job.source == Source::Standby(at(1000)) => "fails over".into(),
            [Step::Report(_, text)] if text.contains(COMMAND) => text.clone(),
            [] => "waits".into(),
            other => panic!("{other:?}"),
        };
        assert!(found.contains(expect), "{found}");
    };
    let silent_since = |world: &mut World, second: Option<i64>| {
        folder(world, &standby(world)).replication.silent_since = second.map(at);
    };
    let fence = |world: &mut World, after: u64, now: i64| {
        node(world).fences_after = Some(Duration::from_secs(after));
        world.now = at(now);
    };
    let taint = |world: &mut World, now: i64| {
        world.pods[0].is_stateful = false;
        node(world).is_out_of_service = true;
        world.now = at(now);
    };
    check(&|_| {}, "fails over");
    check(&|world| world.now = at(1041), "waits");
    check(&|world| fence(world, 51, 9000), "fails over");
    check(&|world| fence(world, 52, 9000), LAGGING);
    check(&|world| silent_since(world, None), "still answers");
    check(&|world| silent_since(world, Some(1061)), LAGGING);

    check(&|world| node(world).fences_after = None, RUNNING);
    check(&|world| node(world).renewed = Some(at(1030)), RUNNING);
    check(&|world| world.pods.push(Pod { volumes: vec!["v".into()], ..Pod::default() }), RUNNING);
    check(&|world| world.set_back = Some(at(1010)), RUNNING);
    check(&|world| world.nodes.clear(), RUNNING);

    check(&|world| taint(world, 1030), "fails over");
    check(&|world| taint(world, 1060), "fails over");
    check(&|world| taint(world, 1061), LAGGING);
}

#[test]
fn a_renewal_of_the_old_nodes_lease_ends_a_failover() {
    let mut world = fenced();
    assert!(matches!(&settle(&mut world)[..], [Step::Copy(_)]));
    world.now = at(1052);
    node(&mut world).renewed = Some(at(1051));
    settle(&mut world);
    assert_eq!(world.volumes["v"].record.transition, None);
}

fn set_lag(world: &mut World, seconds: u64) {
    world.volumes.get_mut("v").unwrap().claim.as_mut().unwrap().max_lag = Some(Duration::from_secs(seconds));
}

/// A protected volume whose node has last answered 4 s after its standby's moment, and is now in this state.
fn after_outage(max_lag: u64, site: Site) -> World {
    let mut world = cluster();
    set_lag(&mut world, max_lag);
    assert_eq!(protect(&mut world).unwrap(), "n2");
    let standby = standby(&world);
    folder(&mut world, &standby).replication.silent_since = Some(at(1004));
    world.sites.insert("n1".into(), site);
    world.now = at(100_000);
    world
}

const COMMAND: &str = "run trireme volume failover db --namespace shop on a master";

/// The event and the condition of a volume for which nothing else is planned.
fn messages(world: &mut World) -> [String; 2] {
    let steps = settle(world);
    let [Step::Report(_, event)] = &steps[..] else { panic!("{steps:?}") };
    [event.clone(), protection(world, &world.volumes["v"]).unwrap().unwrap_err()]
}

#[test]
fn without_a_users_lag_the_pods_wait_and_the_claim_names_the_command_and_its_cost() {
    for site in [Site::Silent(at(1020)), Site::Absent(at(1020))] {
        let mut world = after_outage(0, site);
        for text in messages(&mut world) {
            let cost = "gives up all writes after 1970-01-01T00:16:40Z. Node n1 last answered 4 s after";
            assert!(text.contains(COMMAND) && text.contains(cost), "{text}");
        }
        let volume = &world.volumes["v"];
        assert_eq!(volume.record.transition, None);
        let record = volume.record.beginning(failover(&world, volume).unwrap());
        world.volumes.get_mut("v").unwrap().record = record;
        assert!(
            matches!(&settle(&mut world)[..], [Step::Copy(job)] if job.source == Source::Standby(at(1000)))
        );
        assert!(outage(&world, &world.volumes["v"]).is_none());
    }
}

#[test]
fn the_messages_stay_the_same_while_a_node_reaches_only_its_standby() {
    let mut world = after_outage(0, Site::Silent(at(1020)));
    let standby = standby(&world);
    let [first, second] = [2000, 2005].map(|second| {
        let report = &mut folder(&mut world, &standby).replication;
        report.silent_since = None;
        report.spans = vec![Span { from: at(second), to: at(second) }];
        messages(&mut world)
    });
    assert_eq!(first, second);
    assert!(first.iter().all(|text| text.contains("still answers") && text.contains(COMMAND)), "{first:?}");
}

#[test]
fn a_missing_folder_waits_for_a_person_whatever_the_lag() {
    let empty = Site::Up { ready_since: Some(at(0)), is_cordoned: false, inventory: Inventory::default() };
    let mut world = after_outage(60, empty);
    assert_eq!(settle(&mut world), []);
    let why = protection(&world, &world.volumes["v"]).unwrap().unwrap_err();
    assert!(why.contains("is missing") && why.contains(COMMAND) && why.ends_with("00:16:40Z"), "{why}");
}

#[test]
fn a_failover_that_no_setting_allows_is_given_up_until_a_pod_has_followed() {
    for is_promoted in [false, true] {
        let mut world = fenced();
        let [Step::Copy(job)] = &settle(&mut world)[..] else { panic!("no failover has begun") };
        if is_promoted {
            world.outcomes.insert(job.clone(), Ok(()));
            settle(&mut world);
            assert_eq!(world.volumes["v"].record.at.host, "n2");
        }
        set_lag(&mut world, 0);
        settle(&mut world);
        world.now = at(200_000);
        assert!(messages(&mut world)[0].contains("accepts no loss of writes"));
        let volume = &world.volumes["v"];
        assert_eq!((&*volume.record.at.host, &volume.record.transition), ("n1", &None));
        assert!(failover(&world, volume).is_ok());
    }
}

#[test]
fn a_standby_is_replaced_after_a_delay_and_counts_until_its_successor_has_data() {
    let mut world = cluster();
    protect(&mut world).unwrap();
    let first = standby(&world);
    let up = world.sites.insert("n2".into(), Site::Silent(world.now)).unwrap();
    for (second, host) in [(1000, "n2"), (1299, "n2"), (1300, "n3")] {
        world.now = at(second);
        settle(&mut world);
        assert_eq!(standby(&world).host, host);
    }
    world.sites.insert("n2".into(), up);
    assert_eq!(settle(&mut world), []);

    let mut lost = world.clone();
    lost.sites.insert("n1".into(), Site::Silent(world.now));
    settle(&mut lost);
    assert_eq!(standby(&lost), first);

    protect(&mut world).unwrap();
    assert!(settle(&mut world).contains(&Step::Discard(first)));
}

#[test]
fn a_restored_folder_without_a_label_is_kept_for_its_volume() {
    let mut world = cluster();
    let at = Location::parse("n2/v-restored-6b86b273.image").unwrap();
    folder(&mut world, &at);
    assert_eq!(settle(&mut world)[0], Step::Keep { at, of: Some("v".into()) });
}
