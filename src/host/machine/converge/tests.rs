//! The planner and the executor on a modelled machine, for every role, endpoint, tunnel and IP family.

mod node;

use std::path::Path;

use host_config::{
    balancer::RELAY_UNIT,
    change::{ChangeRequest, Plan, State, advance},
    components::{HostKind, Master},
    paths::{HAPROXY_CONFIG, HOST_JSON, KEEPALIVED_CONFIG, RELAY_CONFIG},
    settings::{Hardening, NetworkPlugin},
};

use super::{
    model::{Case, ENDPOINTS, Endpoint, Model, NETWORKS, TUNNELS, VIRTUAL_IP},
    *,
};

fn lines(model: &Model, setup: &Setup, goal: Goal<'_>) -> Vec<String> {
    describe(&plan_on(model, setup, goal).unwrap())
}

fn master_with_virtual_ip() -> Setup {
    Case { kind: HostKind::MasterNode, endpoint: Endpoint::Virtual, ..Case::all()[0] }.setup()
}

/// Kills a run after each number of its actions. A second run must give the result of an undisturbed one.
fn assert_resumes(before: &Model, setup: &Setup, goal: Goal<'_>) -> Model {
    let mut whole = before.clone();
    whole.converge(setup, goal).unwrap();
    for count in 0..plan_on(before, setup, goal).unwrap().len() {
        let mut killed = before.clone();
        killed.actions_left = Some(count);
        let _ = killed.converge(setup, goal);
        killed.actions_left = None;
        killed.converge(setup, goal).unwrap();
        assert_eq!(killed, whole, "{goal:?}, killed after {count} actions");
    }
    whole
}

#[test]
fn a_setup_resumes_after_a_kill_and_leaves_an_empty_plan() {
    assert_eq!(Case::all().len(), 108);
    for (case, hardening) in
        Case::all().into_iter().zip([Hardening::Default, Hardening::Cis].into_iter().cycle())
    {
        let mut setup = case.setup();
        setup.cluster.settings.hardening = hardening;
        let model = assert_resumes(&Model::default(), &setup, Goal::Running(&[]));
        assert!(model.state.active.contains(setup.unit()), "{case:?}");
        assert_eq!(model.state.private.is_empty(), hardening != Hardening::Cis || !setup.host.is_node());
        assert_eq!(lines(&model, &setup, Goal::Running(&[])), [""; 0], "{case:?}");
    }
}

#[test]
fn another_endpoint_resumes_after_a_kill_and_equals_a_new_host() {
    for case in Case::all() {
        for endpoint in ENDPOINTS {
            let next = Case { endpoint, ..case }.setup();
            let model = assert_resumes(&Model::of(&case.setup()), &next, Goal::Running(Unit::of(&next.host)));
            assert_eq!(model, Model::of(&next), "{case:?} to {endpoint:?}");
        }
    }
}

#[test]
fn a_host_with_other_or_missing_files_is_upgraded_to_a_new_one() {
    for case in Case::all() {
        let setup = case.setup();
        let new = Model::of(&setup);
        let mut other = new.clone();
        other.state.files.values_mut().for_each(|text| text.insert(0, '\n'));
        other.balancers.entry(RELAY_UNIT).and_modify(String::clear);
        let mut missing = new.clone();
        missing.state.files.clear();
        missing.state.sysctls.clear();
        for earlier in [other, missing] {
            assert_eq!(
                assert_resumes(&earlier, &setup, Goal::Running(Unit::of(&setup.host))),
                new,
                "{case:?}"
            );
        }
    }
}

#[test]
fn a_reset_leaves_only_the_record_also_of_an_interrupted_setup() {
    for case in Case::all() {
        let setup = case.setup();
        let stopped = assert_resumes(&Model::of(&setup), &setup, Goal::Stopped);
        assert!(stopped.state.files.contains_key(&units::file(units::SLICE.0)));
        let mut cleaned = vec![assert_resumes(&stopped, &setup, Goal::Clean)];
        for count in 0..plan_on(&Model::default(), &setup, Goal::Running(&[])).unwrap().len() {
            let mut model = Model::default();
            model.actions_left = Some(count);
            let _ = model.converge(&setup, Goal::Running(&[]));
            model.actions_left = None;
            model.converge(&setup, Goal::Clean).unwrap();
            cleaned.push(model);
        }
        for Model { state, .. } in cleaned {
            assert!(state.files.keys().all(|path| path == Path::new(HOST_JSON)), "{case:?}: {state:?}");
            assert!(
                state.enabled.is_empty() && state.active.is_empty() && state.stale.is_empty(),
                "{case:?}"
            );
        }
    }
}

#[test]
fn the_kubelet_stops_first_and_the_control_plane_last() {
    let setup = master_with_virtual_ip();
    let order = ["kubelet", "trireme-keepalived", "trireme-haproxy", "trireme"];
    let expected = order.map(|unit| format!("disable and stop {unit}.service"));
    assert_eq!(lines(&Model::of(&setup), &setup, Goal::Stopped)[..4], expected);
}

#[test]
fn only_a_host_with_our_pod_network_closes_it_at_a_boot() {
    let closes = |setup: &Setup| Model::of(setup).state.enabled.contains(units::BOOT_UNIT);
    for case in Case::all() {
        let mut setup = case.setup();
        assert_eq!(closes(&setup), !setup.host.is_witness(), "{case:?}");
        setup.cluster.settings.network_plugin = NetworkPlugin::None;
        assert!(!closes(&setup), "{case:?}");
    }
}

#[test]
fn a_new_authority_reloads_the_relay_and_a_new_timeout_does_not_move_the_virtual_ip() {
    let setup = master_with_virtual_ip();
    let mut model = Model::of(&setup);
    model.authority = "rotated".into();
    model
        .state
        .files
        .entry(KEEPALIVED_CONFIG.into())
        .and_modify(|text| *text = text.replace("advert_int 0.25", "advert_int 1"));
    assert_eq!(
        lines(&model, &setup, Goal::Running(&[])),
        [
            "write /etc/trireme/relay.yaml",
            "write /etc/trireme/keepalived.conf",
            "reload trireme-haproxy.service"
        ]
    );
}

#[test]
fn the_relay_replaces_haproxy_by_a_reload() {
    let setup = master_with_virtual_ip();
    let mut model = Model::of(&setup);
    model.state.files.remove(Path::new(RELAY_CONFIG));
    model.state.files.insert(HAPROXY_CONFIG.into(), "global".into());
    model.state.files.insert(units::file(RELAY_UNIT), "ExecStart=haproxy".into());
    for goal in [Goal::Masters, Goal::Running(&[])] {
        let expected = [
            "write /etc/trireme/relay.yaml",
            "write /etc/systemd/system/trireme-haproxy.service",
            "remove /etc/trireme/haproxy.cfg",
            "reload systemd",
            "reload trireme-haproxy.service",
        ];
        assert_eq!(lines(&model, &setup, goal), expected);
        assert_eq!(assert_resumes(&model, &setup, goal), Model::of(&setup));
    }
}

#[test]
fn the_agent_adds_a_master_and_starts_nothing() {
    let mut setup = master_with_virtual_ip();
    let mut model = Model::of(&setup);
    setup.cluster.masters.push(Master { name: "m2".into(), address: [10, 0, 0, 2].into() });
    assert_eq!(assert_resumes(&model, &setup, Goal::Masters), Model::of(&setup));
    model.state.active.clear();
    assert!(lines(&model, &setup, Goal::Masters).iter().all(|line| !line.contains("start")));
}

#[test]
fn a_unit_that_could_not_be_stopped_is_stopped_by_the_next_run() {
    let setup = master_with_virtual_ip();
    let mut model = Model::of(&setup);
    model.failing = Some("disable and stop kubelet.service".into());
    assert!(model.converge(&setup, Goal::Stopped).is_err());
    assert_eq!(model.state.active, ["kubelet.service"].into());
    assert_eq!(lines(&model, &setup, Goal::Stopped)[0], "disable and stop kubelet.service");
}

fn url(endpoint: Endpoint) -> Option<String> {
    match endpoint {
        Endpoint::None => None,
        Endpoint::Virtual => Some("https://10.0.0.100:6443".into()),
        Endpoint::External => Some("https://api.test:6443".into()),
    }
}

/// Each change that a cluster can make, with its result.
fn changes(case: Case) -> Vec<(ChangeRequest, Case)> {
    let mut all = Vec::from(TUNNELS.map(|tunnel| (ChangeRequest::Tunnel(tunnel), Case { tunnel, ..case })));
    for endpoint in ENDPOINTS {
        let address = (endpoint == Endpoint::Virtual).then(|| VIRTUAL_IP.into());
        all.push((ChangeRequest::Endpoint(url(endpoint), address), Case { endpoint, ..case }));
    }
    if case.networks == NETWORKS[0] {
        let networks = NETWORKS[1];
        let request = ChangeRequest::Networks(networks.0.parse().unwrap(), networks.1.parse().unwrap());
        all.push((request, Case { networks, ..case }));
    }
    all
}

#[test]
fn a_changed_host_equals_one_that_was_set_up_with_that_option() {
    let mut count = 0;
    for case in Case::all() {
        let now = State::of(&Case { kind: HostKind::MasterNode, ..case }.setup().cluster, url(case.endpoint));
        for (request, result) in changes(case) {
            let Some(mut plan) = Plan::new(now.clone(), request).unwrap() else { continue };
            let mut setup = case.setup();
            let mut model = Model::of(&setup);
            let servers = [setup.host.address];
            while plan.advance() {
                let (from, to) = plan.current().unwrap();
                let units = advance(&mut setup, from, to, &servers);
                model.converge(&setup, Goal::Running(&units)).unwrap();
            }
            let mut expected = result.setup();
            // The certificate keeps the name of a former load balancer.
            if case.endpoint == Endpoint::External && result.endpoint != case.endpoint {
                expected.cluster.settings.tls_san = vec!["api.test".into()];
            }
            assert_eq!(model, Model::of(&expected), "{case:?} to {result:?}");
            count += 1;
        }
    }
    assert_eq!(count, 468);
}
