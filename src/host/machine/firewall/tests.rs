//! Tests of the rules that are added, and of the blocked traffic under rules that real firewalls wrote.

use host_config::components::Role;
use serde_json::json;

use super::*;

const PODS: IpNet = IpNet::V4(ipnet::Ipv4Net::new_assert(std::net::Ipv4Addr::new(10, 244, 0, 0), 16));
const FROM: &str = "-A FORWARD -s 10.244.0.0/16 -m comment --comment trireme -j ACCEPT";
const TO: &str = "-A FORWARD -d 10.244.0.0/16 -m comment --comment trireme -j ACCEPT";

#[test]
fn rules_are_added_once_and_only_where_packets_are_dropped() {
    let check = |lines: &[&str], expect: &[&str]| assert_eq!(additions(&lines.join("\n"), PODS), expect);
    check(&[], &[]);
    check(&["-P FORWARD ACCEPT"], &[]);
    check(&[DROP_POLICY, "-A FORWARD -j DOCKER-USER"], &[FROM, TO]);
    check(&[DROP_POLICY, &FROM.replace("trireme", "\"trireme\"")], &[TO]);
    check(&[DROP_POLICY, FROM, TO], &[]);
}

#[test]
fn rules_are_announced_before_they_are_added() {
    assert!(announcement(DROP_POLICY, PODS).unwrap().contains("will be accepted"));
    assert_eq!(announcement("-P FORWARD ACCEPT", PODS), None);
    assert_eq!(announcement(&[DROP_POLICY, FROM, TO].join("\n"), PODS), None);
}

#[test]
fn an_operators_rules_stay() {
    let listing = ["-P FORWARD ACCEPT", "-A FORWARD -s 10.244.0.0/16 -j ACCEPT", TO].join("\n");
    assert_eq!(
        removals(&listing, PODS),
        ["-D FORWARD -d 10.244.0.0/16 -m comment --comment trireme -j ACCEPT"]
    );
}

/// `iptables -S` after `ufw enable`, with ufw 0.36.2.
const UFW: &str = include_str!("testdata/ufw.txt");
/// The rules for input and forwarding of firewalld 1.3.3, with the pod network in the zone `trusted`.
const FIREWALLD: &str = include_str!("testdata/firewalld.json");

/// The commands for a new master that is a Node.
fn commands(table: (Manager, Table)) -> Vec<String> {
    let setup = Setup::example(Role::Master);
    let blocked = evaluate(&[table], &flows::needed(&setup, true, false), &setup, PODS, Some("eth0"));
    blocked.iter().flat_map(|one| one.commands(PODS)).collect()
}

fn for_iptables(lines: &[&str]) -> Vec<String> {
    commands(iptables_table(&lines.join("\n"), PODS))
}

fn for_nftables(hook: &str, policy: &str, rules: &[Value]) -> Vec<String> {
    let chain = json!({"chain": {"name": "own", "hook": hook, "policy": policy}});
    let rules = rules.iter().map(|statements| json!({"rule": {"chain": "own", "expr": statements}}));
    let listing = json!({"nftables": std::iter::once(chain).chain(rules).collect::<Vec<_>>()});
    commands(nftables_table("inet", "filter", &listing))
}

fn test(left: &Value, right: &Value) -> Value {
    json!({"match": {"op": "==", "left": left, "right": right}})
}

#[test]
fn ufw_gets_its_own_commands() {
    let ports = ["6443", "2379", "2380", "10250"].map(|port| format!("ufw allow {port}/tcp"));
    let others = [
        "allow to 224.0.0.18",
        "allow from 10.244.0.0/16",
        "route allow from 10.244.0.0/16",
        "route allow to 10.244.0.0/16",
    ];
    assert_eq!(for_iptables(&[UFW]), [ports, others.map(|rule| format!("ufw {rule}"))].concat());
    // The manual's ports between hosts, each from the hosts' subnet.
    let ports =
        "-A ufw-user-input -s 10.0.0.0/24 -p tcp -m multiport --dports 2379:2380,6443,10250 -j ACCEPT";
    let vrrp = "-A ufw-user-input -d 224.0.0.18/32 -p vrrp -j ACCEPT";
    assert_eq!(for_iptables(&[UFW, ports, vrrp, FROM, TO]), ["ufw allow from 10.244.0.0/16"]);
    let (pods, deny) = (
        "-A ufw-user-input -s 10.244.0.0/16 -j ACCEPT",
        "-A ufw-user-input -p tcp -m tcp --dport 10250 -j DROP",
    );
    assert!(for_iptables(&[UFW, ports, vrrp, FROM, TO, pods]).is_empty());
    assert_eq!(for_iptables(&[UFW, deny, ports, vrrp, FROM, TO, pods]), ["ufw prepend allow 10250/tcp"]);
}

#[test]
fn firewalld_gets_its_own_commands_for_the_zone_of_the_interface() {
    let listing = serde_json::from_str(&FIREWALLD.replace("_public", "_my_zone")).unwrap();
    let found = commands(nftables_table("inet", "firewalld", &listing));
    for setting in [
        "--zone=my_zone --add-port=6443/tcp",
        "--zone=my_zone --add-protocol=vrrp",
        "--new-policy=trireme-pods",
    ] {
        assert!(found.contains(&format!("firewall-cmd --permanent {setting}")), "{found:?}");
    }
    assert_eq!(found.last().unwrap(), "firewall-cmd --reload");
}

#[test]
fn a_final_rule_that_rejects_is_found_like_a_policy() {
    let expect = ["-s", "-d"].map(|side| format!("iptables -I FORWARD {side} 10.244.0.0/16 -j ACCEPT"));
    let reject = "-A FORWARD -j REJECT --reject-with icmp-host-prohibited";
    assert_eq!(for_iptables(&["-P FORWARD ACCEPT", reject]), expect);
    assert_eq!(for_iptables(&[DROP_POLICY, reject]), expect, "appended rules come too late");
    assert!(for_iptables(&[DROP_POLICY, "-A FORWARD -i docker0 ! -o docker0 -j ACCEPT"]).is_empty());
    let expect =
        ["s", "d"].map(|side| format!("nft insert rule inet filter own ip {side}addr 10.244.0.0/16 accept"));
    assert_eq!(for_nftables("forward", "drop", &[]), expect);
    assert_eq!(for_nftables("forward", "accept", &[json!([{"counter": {}}, {"reject": null}])]), expect);
    assert!(for_nftables("forward", "accept", &[]).is_empty());
    assert!(for_nftables("output", "drop", &[]).is_empty());
}

#[test]
fn closed_ports_are_found_in_the_input_hook() {
    let port = json!({"payload": {"protocol": "tcp", "field": "dport"}});
    let closed =
        |ports: Value| for_nftables("input", "accept", &[json!([test(&port, &ports), {"drop": null}])]);
    assert_eq!(closed(json!(10250)), ["nft insert rule inet filter own tcp dport 10250 accept"]);
    assert_eq!(closed(json!({"set": [22, {"range": [2000, 3000]}]})).len(), 2);
    assert!(closed(json!(25)).is_empty());
    let states = json!({"set": [["established", {"accept": null}], ["invalid", {"drop": null}]]});
    let known = json!([{"vmap": {"key": {"ct": {"key": "state"}}, "data": states}}]);
    let loopback = json!([test(&json!({"meta": {"key": "iif"}}), &json!("lo")), {"accept": null}]);
    assert_eq!(for_nftables("input", "drop", &[known, loopback]).len(), 6);
}

#[test]
fn a_rule_that_is_not_understood_is_not_blamed() {
    let banned = test(&json!({"payload": {"protocol": "ip", "field": "saddr"}}), &json!("@banned"));
    assert!(for_nftables("input", "accept", &[json!([banned, {"drop": null}])]).is_empty());
    assert!(for_nftables("input", "drop", &[json!([banned, {"accept": null}])]).is_empty());
    let marked = "-A INPUT -m comment --comment \"-j DROP\" -m mark --mark 0x10 -j ACCEPT";
    assert!(for_iptables(&["-P INPUT DROP", marked]).is_empty());
    assert!(for_iptables(&["-P INPUT DROP", "-A INPUT -j loop", "-A loop -g loop"]).is_empty());
    assert!(for_iptables(&["-P INPUT ACCEPT", "-A INPUT -s 192.0.2.7/32 -j DROP"]).is_empty());
}

#[test]
fn a_loop_with_many_branches_ends() {
    assert!(for_iptables(&["-P INPUT DROP", &"-A INPUT -j INPUT\n".repeat(9)]).is_empty());
}

#[test]
fn names_from_another_host_stay_words() {
    let manager = Manager::Nftables(["inet", "a; reboot", "$(b)\n"].map(str::to_owned));
    let commands = Blocked { manager, flows: vec![Flow::Tcp(1)], is_ipv6: false }.commands(PODS);
    assert_eq!(commands, ["nft insert rule inet a__reboot __b__ tcp dport 1 accept"]);
}

#[test]
fn the_second_family_needs_only_its_pods_forwarded() {
    let (mut setup, pods) = (Setup::example(Role::Worker), "fd00:244::/56".parse().unwrap());
    setup.cluster.settings.pod_network = format!("{PODS},{pods}").parse().unwrap();
    let remedy = |table| {
        let found = evaluate(&[table], &flows::needed(&setup, true, false), &setup, pods, Some("eth0"));
        found.iter().map(|one| one.remedy(setup.cluster.settings.pod_network)).collect::<String>()
    };
    let text = remedy(iptables_table("-P INPUT DROP\n-P FORWARD ACCEPT\n-A FORWARD -j DROP", pods));
    assert!(text.contains("ip6tables -I FORWARD -s fd00:244::/56") && !text.contains("INPUT"), "{text}");
    let from = |header: &str, network: IpNet| {
        let source = json!({"payload": {"protocol": header, "field": "saddr"}});
        json!({"rule": {"chain": "own", "expr": [test(&source, &json!(network)), {"accept": null}]}})
    };
    let chain = json!({"chain": {"name": "own", "hook": "forward", "policy": "drop"}});
    let with = |rule| remedy(nftables_table("inet", "filter", &json!({"nftables": [chain, rule]})));
    assert!(with(from("ip", PODS)).contains("own ip6 saddr fd00:244::/56 accept"));
    assert!(
        with(from("ip6", pods))
            .ends_with("boot:\n  nft insert rule inet filter own ip6 daddr fd00:244::/56 accept")
    );
}

#[test]
fn fuzz_firewalls() {
    let jumps = "-P INPUT DROP\n-A INPUT ! -i eth+ -p tcp -m multiport --dports 1:9,6443 -j a\n-A a -s 10.0.0.0/8 -g b\n-A b -m mark -j RETURN\n";
    let port = json!({"payload": {"protocol": "tcp", "field": "dport"}});
    let map =
        json!({"vmap": {"key": port, "data": {"set": [[{"range": [1, 9]}, {"jump": {"target": "b"}}]]}}});
    let chain = json!({"chain": {"name": "a", "hook": "input", "policy": "drop"}});
    let listing =
        json!({"nftables": [chain, {"rule": {"chain": "a", "expr": [test(&port, &json!(2)), map]}}]});
    support::fuzz::text([UFW, FIREWALLD, jumps, &listing.to_string()], |text| {
        let tables = match serde_json::from_str(text) {
            Ok(listing) => ["filter", "firewalld"].map(|name| nftables_table("inet", name, &listing)).into(),
            Err(_) => vec![iptables_table(text, PODS)],
        };
        // Operators paste the commands into a shell.
        for command in tables.into_iter().flat_map(commands) {
            assert!(!command.contains([';', '$', '`', '\n']), "{command}");
        }
    });
}
