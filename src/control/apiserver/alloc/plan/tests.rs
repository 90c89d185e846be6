//! Plans of Service writes in a cluster with two addresses and two node ports.

use super::*;
use crate::flags::tests::flags;

struct FakeTaken(Vec<&'static str>, Vec<u16>);

impl Taken for FakeTaken {
    fn address(&self, ip: IpAddr) -> bool {
        self.0.contains(&ip.to_string().as_str())
    }

    fn ports(&self) -> BTreeSet<u16> {
        self.1.iter().copied().collect()
    }
}

fn object(spec: Value) -> Object {
    Object::try_from(json!({"metadata": {"name": "s", "namespace": "a"}, "spec": spec})).unwrap()
}

fn config() -> Config {
    Config::try_from(flags(&[
        "--service-cluster-ip-range=10.0.0.0/30",
        "--service-node-port-range=30000-30001",
    ]))
    .unwrap()
}

/// The claims to make and the claims to release, or the error message.
type Planned = Result<(Vec<String>, Vec<String>), String>;

/// Plans a write in a cluster with two service addresses and two node ports. Returns the filled-in
/// Service and the plan as text.
fn run(new: Value, old: Option<Value>, known: &FakeTaken) -> (Object, Planned) {
    let mut new = object(new);
    let old = old.map(object);
    let planned = plan(
        &mut new,
        &Request { old: old.as_ref(), config: &config(), more_ranges: &[], taken: known, dry_run: false },
    );
    let text = |claim: &Claim| match claim {
        Claim::Address(ip) => ip.to_string(),
        Claim::Port(port) => port.to_string(),
    };
    let why = |refusal: PlanError| match refusal {
        PlanError::Invalid(errors) => format!("{}: {}", errors[0].field, errors[0].detail),
        PlanError::Full(sort) => format!("no free {sort}"),
    };
    let planned = planned.map_err(why).map(|plan| {
        let claims = plan.claim.iter().map(|wanted| text(&wanted.claim)).collect();
        (claims, plan.release.iter().map(text).collect())
    });
    (new, planned)
}

fn check(
    new: Value,
    old: Option<Value>,
    known: FakeTaken,
    expect: Result<(&[&str], &[&str]), &str>,
) -> Object {
    let shown = format!("{new} {old:?}");
    let (object, planned) = run(new, old, &known);
    let own = |list: &[&str]| list.iter().map(|text| (*text).to_owned()).collect::<Vec<_>>();
    let expect = expect.map(|(claims, releases)| (own(claims), own(releases))).map_err(str::to_owned);
    assert_eq!(planned, expect, "{shown}");
    object
}

#[test]
fn creations() {
    let none = || FakeTaken(vec![], vec![]);
    let new = check(json!({}), None, FakeTaken(vec!["10.0.0.1"], vec![]), Ok((&["10.0.0.2"], &[])));
    assert_eq!(new.str_at("spec.clusterIP"), "10.0.0.2");
    assert_eq!(new.list_at("spec.clusterIPs"), [json!("10.0.0.2")]);
    let new = check(
        json!({"clusterIP": "None", "ipFamilyPolicy": "RequireDualStack"}),
        None,
        none(),
        Ok((&[], &[])),
    );
    assert_eq!(new.list_at("spec.clusterIPs"), [json!("None")]);
    assert_eq!(new.list_at("spec.ipFamilies"), [json!("IPv4"), json!("IPv6")]);
    check(json!({"clusterIP": "10.0.0.1"}), None, none(), Ok((&["10.0.0.1"], &[])));
    check(
        json!({"ipFamilyPolicy": "RequireDualStack"}),
        None,
        none(),
        Err("spec.ipFamilyPolicy: this cluster is not configured for dual-stack services"),
    );
    check(
        json!({"ipFamilies": ["IPv6"]}),
        None,
        none(),
        Err("spec.ipFamilies[0]: not configured on this cluster"),
    );
    check(json!({"type": "ExternalName"}), None, none(), Ok((&[], &[])));
    check(json!({}), None, FakeTaken(vec!["10.0.0.1", "10.0.0.2"], vec![]), Err("no free serviceIP"));
    check(
        json!({"clusterIP": "10.0.0.3"}),
        None,
        none(),
        Err(
            "spec.clusterIPs: failed to allocate IP 10.0.0.3: the provided network does not match the current range",
        ),
    );
}

#[test]
fn node_ports_of_creations() {
    let known = || FakeTaken(vec!["10.0.0.1"], vec![30000]);
    let new = check(
        json!({"type": "NodePort", "ports": [{"port": 80}]}),
        None,
        known(),
        Ok((&["10.0.0.2", "30001"], &[])),
    );
    assert_eq!(new.list_at("spec.ports")[0]["nodePort"], 30001);
    check(
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 30000}]}),
        None,
        known(),
        Ok((&["10.0.0.2", "30000"], &[])),
    );
    check(
        json!({"type": "NodePort", "ports": [{"port": 80, "nodePort": 80}]}),
        None,
        known(),
        Err(
            "spec.ports[0].nodePort: provided port is not in the valid range. The range of valid ports is 30000-30001",
        ),
    );
    check(
        json!({"type": "NodePort", "ports": [{"port": 80}, {"port": 81}]}),
        None,
        known(),
        Err("no free nodePort"),
    );
    check(
        json!({"type": "NodePort", "ports": [
            {"port": 53, "protocol": "UDP", "nodePort": 30001}, {"port": 53, "nodePort": 30001},
        ]}),
        None,
        known(),
        Ok((&["10.0.0.2", "30001"], &[])),
    );
    let both = json!({"type": "NodePort", "ports": [{"port": 53, "protocol": "UDP"}, {"port": 53}]});
    let new = check(both, None, known(), Ok((&["10.0.0.2", "30001"], &[])));
    assert_eq!(new.list_at("spec.ports")[1]["nodePort"], 30001);
    check(
        json!({"type": "NodePort", "ports": [
            {"port": 53, "protocol": "UDP", "nodePort": 30001}, {"port": 54, "nodePort": 30001},
        ]}),
        None,
        known(),
        Err("spec.ports[1].nodePort: provided port is already allocated"),
    );
    check(
        json!({"type": "LoadBalancer", "externalTrafficPolicy": "Local", "healthCheckNodePort": 30001,
            "ports": [{"port": 80, "nodePort": 30001}]}),
        None,
        known(),
        Err("spec.healthCheckNodePort: provided port is already allocated"),
    );
    check(
        json!({"type": "ExternalName", "ports": [{"port": 80, "nodePort": 1}]}),
        None,
        known(),
        Ok((&[], &[])),
    );
    check(
        json!({"type": "LoadBalancer", "ports": [{"port": 80}], "allocateLoadBalancerNodePorts": false}),
        None,
        known(),
        Ok((&["10.0.0.2"], &[])),
    );
}

#[test]
fn updates() {
    let none = || FakeTaken(vec!["10.0.0.1"], vec![]);
    let ip = json!({"clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"]});
    let ports = json!({
        "type": "NodePort", "clusterIP": "10.0.0.1", "clusterIPs": ["10.0.0.1"],
        "ports": [{"port": 80, "nodePort": 30000}],
    });
    check(ip.clone(), Some(ip.clone()), none(), Ok((&[], &[])));
    check(json!({"type": "ExternalName"}), Some(ip.clone()), none(), Ok((&[], &["10.0.0.1"])));
    check(json!({}), Some(json!({"type": "ExternalName"})), none(), Ok((&["10.0.0.2"], &[])));
    check(ports.clone(), Some(ports.clone()), none(), Ok((&[], &[])));
    let mut back = ip.clone();
    back["ports"] = json!([{"port": 80}]);
    check(back, Some(ports.clone()), none(), Ok((&[], &["30000"])));
    let mut other = ports.clone();
    other["ports"][0]["nodePort"] = json!(30001);
    check(other, Some(ports.clone()), none(), Ok((&["30001"], &["30000"])));
    assert_eq!(claims_of(&object(ports)).len(), 2);
}

#[test]
fn a_dual_stack_cluster_gives_an_address_of_each_family_that_is_asked_for() {
    let config = Config::try_from(flags(&["--service-cluster-ip-range=10.0.0.0/30,fd00::/127"])).unwrap();
    let (taken, more) =
        (FakeTaken(vec!["10.0.0.1", "10.0.0.2", "10.1.0.2"], vec![]), ["10.1.0.0/30".parse().unwrap()]);
    let check = |spec: Value, old: Option<&Object>, expect: &[&str]| {
        let mut new = object(spec);
        plan(&mut new, &Request { old, config: &config, more_ranges: &more, taken: &taken, dry_run: false })
            .unwrap();
        assert_eq!(
            (new.list_at(ADDRESSES), new.str_at("spec.clusterIP")),
            (json!(expect).as_array().unwrap().as_slice(), expect[0])
        );
        new
    };
    check(json!({"ipFamilyPolicy": "SingleStack"}), None, &["10.1.0.1"]);
    check(json!({"ipFamilyPolicy": "PreferDualStack"}), None, &["10.1.0.1", "fd00::1"]);
    check(
        json!({"ipFamilyPolicy": "RequireDualStack", "ipFamilies": ["IPv6"]}),
        None,
        &["fd00::1", "10.1.0.1"],
    );
    let old = check(
        json!({"ipFamilyPolicy": "SingleStack", "clusterIP": "fd00::1", "clusterIPs": ["fd00::1"]}),
        None,
        &["fd00::1"],
    );
    let mut spec = old.get("spec").unwrap().clone();
    spec["ipFamilyPolicy"] = "PreferDualStack".into();
    check(spec.clone(), Some(&old), &["fd00::1", "10.1.0.1"]);
    // This Service is from the time before the cluster had both families.
    check(spec.clone(), Some(&object(spec)), &["fd00::1"]);
}
