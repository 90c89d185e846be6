//! Questions and their answers.

use std::sync::Arc;

use hickory_server::proto::rr::{Name, RecordType};
use serde_json::{Value, json};

use super::{Answer, Question, answer};
use crate::index::Index;

fn index() -> Index {
    let mut index = Index::default();
    let services = [
        json!({"metadata": {"name": "web", "namespace": "shop"}, "spec": {"clusterIP": "10.96.0.5",
                "ports": [{"name": "http", "port": 80}, {"name": "dns", "port": 53, "protocol": "UDP"}]}}),
        json!({"metadata": {"name": "db", "namespace": "shop"}, "spec": {"clusterIP": "None"}}),
        json!({"metadata": {"name": "all", "namespace": "shop"},
                "spec": {"clusterIP": "None", "publishNotReadyAddresses": true}}),
        json!({"metadata": {"name": "empty", "namespace": "shop"}, "spec": {"clusterIP": "None"}}),
        json!({"metadata": {"name": "out", "namespace": "shop"},
                "spec": {"type": "ExternalName", "externalName": "example.org"}}),
        json!({"metadata": {"name": "in", "namespace": "shop"},
                "spec": {"type": "ExternalName", "externalName": "web.shop.svc.cluster.local"}}),
    ];
    for service in services {
        let name = service["metadata"]["name"].as_str().unwrap().to_owned();
        index.service("shop", &name, Some(Arc::new(serde_json::from_value(service).unwrap())));
    }
    for name in ["db", "all", "web"] {
        index.slice(None, Some(&slice(name)));
    }
    index
}

fn slice(service: &str) -> Arc<k8s_openapi::api::discovery::v1::EndpointSlice> {
    let slice: Value = json!({"metadata": {"name": format!("{service}-1"), "namespace": "shop",
            "labels": {"kubernetes.io/service-name": service}}, "addressType": "IPv4",
            "ports": [{"name": "sql", "port": 5432, "protocol": "TCP"}],
            "endpoints": [
                {"addresses": ["10.244.1.2"], "hostname": "db-0", "conditions": {"ready": true}},
                {"addresses": ["10.244.2.3"], "conditions": {"ready": true}},
                {"addresses": ["10.244.2.4"], "hostname": "db-2", "conditions": {"ready": false}}]});
    Arc::new(serde_json::from_value(slice).unwrap())
}

/// Formats each record as `DATA` and each additional record as `+ DATA`, or names the negative answer.
fn ask(index: &Index, name: &str, kind: RecordType) -> Vec<String> {
    let question = Question { name: Name::from_ascii(name).unwrap(), kind };
    match answer(index, "cluster.local", &question) {
        Answer::Found { records, additional } => {
            let more = additional.iter().map(|r| format!("+ {}", r.data));
            records.iter().map(|r| r.data.to_string()).chain(more).collect()
        }
        nothing => vec![format!("{nothing:?}")],
    }
}

#[track_caller]
fn check(name: &str, kind: RecordType, expect: &[&str]) {
    assert_eq!(ask(&index(), name, kind), expect, "{name} {kind}");
}

#[test]
fn services() {
    use RecordType::{A, AAAA, PTR, SRV, TXT};
    check("web.shop.svc.cluster.local.", A, &["10.96.0.5"]);
    check("WEB.Shop.svc.Cluster.local.", A, &["10.96.0.5"]);
    check("web.shop.svc.cluster.local.", AAAA, &["NoData"]);
    check("web.shop.svc.cluster.local.", TXT, &["NoData"]);
    check(
        "_http._tcp.web.shop.svc.cluster.local.",
        SRV,
        &["0 100 80 web.shop.svc.cluster.local.", "+ 10.96.0.5"],
    );
    check(
        "_dns._udp.web.shop.svc.cluster.local.",
        SRV,
        &["0 100 53 web.shop.svc.cluster.local.", "+ 10.96.0.5"],
    );
    check("_http._udp.web.shop.svc.cluster.local.", SRV, &["NoName"]);
    check("_http._tcp.web.shop.svc.cluster.local.", A, &["NoData"]);
    check("_tcp.web.shop.svc.cluster.local.", A, &["NoData"]);
    check("_sctp.web.shop.svc.cluster.local.", A, &["NoName"]);
    check("db-0.web.shop.svc.cluster.local.", A, &["10.244.1.2"]);
    check("10-244-2-3.web.shop.svc.cluster.local.", A, &["10.244.2.3"]);
    check("db-2.web.shop.svc.cluster.local.", A, &["NoName"]);
    check("5.0.96.10.in-addr.arpa.", PTR, &["web.shop.svc.cluster.local."]);
    check("5.0.96.10.in-addr.arpa.", A, &["NoData"]);
    check("9.9.9.9.in-addr.arpa.", PTR, &["Foreign"]);
}

#[test]
fn headless_services() {
    use RecordType::{A, PTR, SRV};
    check("db.shop.svc.cluster.local.", A, &["10.244.1.2", "10.244.2.3"]);
    check("all.shop.svc.cluster.local.", A, &["10.244.1.2", "10.244.2.3", "10.244.2.4"]);
    check("empty.shop.svc.cluster.local.", A, &["NoName"]);
    check("db.shop.svc.cluster.local.", RecordType::AAAA, &["NoData"]);
    check("db-0.db.shop.svc.cluster.local.", A, &["10.244.1.2"]);
    check("10-244-2-3.db.shop.svc.cluster.local.", A, &["10.244.2.3"]);
    check("db-2.db.shop.svc.cluster.local.", A, &["NoName"]);
    check("db-2.all.shop.svc.cluster.local.", A, &["10.244.2.4"]);
    let expect = [
        "0 100 5432 db-0.db.shop.svc.cluster.local.",
        "0 100 5432 10-244-2-3.db.shop.svc.cluster.local.",
        "+ 10.244.1.2",
        "+ 10.244.2.3",
    ];
    check("_sql._tcp.db.shop.svc.cluster.local.", SRV, &expect);
    let both = ["db-0.all.shop.svc.cluster.local.", "db-0.db.shop.svc.cluster.local."];
    check("2.1.244.10.in-addr.arpa.", PTR, &both);
}

#[test]
fn existing_names_get_nodata_and_missing_names_get_nxdomain() {
    use RecordType::{A, NS, SOA, TXT};
    for there in ["cluster.local.", "svc.cluster.local.", "shop.svc.cluster.local.", "pod.cluster.local."] {
        check(there, A, &["NoData"]);
    }
    for not in [
        "web.cluster.local.",
        "none.svc.cluster.local.",
        "none.shop.svc.cluster.local.",
        "web.none.svc.cluster.local.",
        "x.web.shop.svc.cluster.local.",
        "web.shop.svc.cluster.local.shop.svc.cluster.local.",
        "example.org.shop.svc.cluster.local.",
    ] {
        check(not, A, &["NoName"]);
    }
    check("example.org.", A, &["Foreign"]);
    check("notcluster.local.", A, &["Foreign"]);
    check("dns-version.cluster.local.", TXT, &["1.1.0"]);
    check("cluster.local.", NS, &["ns.dns.cluster.local."]);
    assert!(ask(&index(), "cluster.local.", SOA)[0].starts_with("ns.dns.cluster.local."));
}

#[test]
fn pods_and_aliases() {
    use RecordType::{A, AAAA, CNAME};
    check("10-244-1-2.shop.pod.cluster.local.", A, &["10.244.1.2"]);
    check("10-244-1-2.shop.pod.cluster.local.", AAAA, &["NoData"]);
    check("nonsense.shop.pod.cluster.local.", A, &["NoName"]);
    check("out.shop.svc.cluster.local.", A, &["example.org."]);
    check("out.shop.svc.cluster.local.", CNAME, &["example.org."]);
    check("in.shop.svc.cluster.local.", A, &["web.shop.svc.cluster.local.", "10.96.0.5"]);
}

#[test]
fn an_endpoint_in_two_slices_has_its_records_once() {
    let (mut index, mut second) = (index(), slice("db"));
    let changed = Arc::make_mut(&mut second);
    changed.metadata.name = Some("db-2".into());
    let admin = serde_json::from_value(json!({"name": "admin", "port": 8008})).unwrap();
    changed.ports.get_or_insert_default().push(admin);
    index.slice(None, Some(&second));
    assert_eq!(ask(&index, "db.shop.svc.cluster.local.", RecordType::A), ["10.244.1.2", "10.244.2.3"]);
    assert_eq!(ask(&index, "db-0.db.shop.svc.cluster.local.", RecordType::A), ["10.244.1.2"]);
    assert_eq!(ask(&index, "_sql._tcp.db.shop.svc.cluster.local.", RecordType::SRV).len(), 4);
}

#[test]
fn the_index_follows_changes() {
    use RecordType::{A, PTR};
    let mut index = index();
    index.slice(Some(&slice("db")), None);
    assert_eq!(ask(&index, "db.shop.svc.cluster.local.", A), ["NoName"]);
    assert_eq!(ask(&index, "2.1.244.10.in-addr.arpa.", PTR), ["db-0.all.shop.svc.cluster.local."]);
    index.service("shop", "db", None);
    assert_eq!(ask(&index, "db.shop.svc.cluster.local.", A), ["NoName"]);
    index.slice(None, Some(&slice("db")));
    assert_eq!(ask(&index, "db.shop.svc.cluster.local.", A), ["NoName"], "a slice alone is no service");
}

#[test]
fn nodes_and_own_names() {
    let hosts = "\u{feff}10.0.0.5 NAS.lan *.apps.lan # comment\r\nnas.lan 10.0.0.6\n";
    let rewrite = "shop.apps.lan web.shop.svc.cluster.local.\n*.example.org www.example.org\na 10.0.0.7";
    let data = [("hosts".into(), hosts.into()), ("rewrite".into(), rewrite.into())].into();
    let (records, errors) = crate::records::Records::parse(&data);
    assert!(errors.len() == 2 && errors[0].starts_with("line 2 of hosts"), "{errors:?}");
    let mut index = index();
    index.records = records;
    index.nodes = ["h1", "example.com"].map(|name| (name.into(), vec![[10, 0, 0, 1].into()])).into();
    let of = |name: &str| ask(&index, name, RecordType::A).join(" ");
    for (name, expect) in [
        ("h1.", "10.0.0.1"),
        ("example.com.node.cluster.local.", "10.0.0.1"),
        ("example.com.", &of("other.com.")),
        ("nas.lan.", "10.0.0.5"),
        ("a.b.apps.lan.", "10.0.0.5"),
        ("apps.lan.", &of("other.com.")),
        ("shop.apps.lan.", "web.shop.svc.cluster.local. 10.96.0.5"),
        ("a.example.org.", "www.example.org."),
    ] {
        assert_eq!(of(name), expect, "{name}");
    }
}
