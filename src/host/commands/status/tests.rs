//! Tests of `trireme doctor`'s checks against a mock API server.

use std::{
    sync::Arc,
    time::{Duration, Instant},
};

use axum::{Json, Router, extract::Path, routing::get};
use http::StatusCode;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio_util::sync::CancellationToken;
use volume_model::protocol::{REASON_HEADER, Refusal};

use super::{
    checks::{Check, run_until},
    faults::{Fault, Service},
    publish::{Publisher, Record},
    *,
};

/// The context of a host whose kubeconfigs name a server with these routes.
fn context(role: Role, routes: Router) -> (&'static Context, tempfile::TempDir) {
    let (mut setup, folder) = (Setup::example(role), tempfile::tempdir().unwrap());
    setup.host.paths.config = folder.path().into();
    let context = Context::start(setup).unwrap();
    let address = context.block_on(async {
        let socket = tokio::net::TcpSocket::new_v4().unwrap();
        socket.bind(([127, 0, 0, 1], 0).into()).unwrap();
        let listener = socket.listen(1024).unwrap();
        let address = listener.local_addr().unwrap();
        tokio::spawn(serve::http(listener, routes, CancellationToken::new()));
        address
    });
    let kubeconfig = json!({
        "clusters": [{"name": "c", "cluster": {"server": format!("http://{address}")}}],
        "users": [{"name": "u", "user": {}}],
        "contexts": [{"name": "x", "context": {"cluster": "c", "user": "u"}}],
        "current-context": "x",
    });
    for file in ["admin.conf", "kubelet.conf"] {
        std::fs::write(folder.path().join(file), kubeconfig.to_string()).unwrap();
    }
    (context, folder)
}

fn with_list(routes: Router, path: &str, items: Vec<Value>) -> Router {
    routes.route(path, get(async move || Json(json!({"metadata": {}, "items": items}))))
}

fn node(name: &str) -> Value {
    let metadata = json!({"name": name, "labels": {"kubernetes.io/hostname": name}});
    json!({"metadata": metadata, "status": {"conditions": [{"type": "Ready", "status": "True"}]}})
}

fn run(context: &'static Context, check: Check) -> Outcome {
    run_until(context, &[("it", check)], context.end)
}

#[test]
fn a_check_that_hangs_fails_or_lacks_the_api_never_counts_as_passed() {
    let (context, _folder) = context(Role::Master, Router::new());
    let checks = [
        (
            "the disk",
            Check::AnyHost(|_| {
                loop {
                    std::thread::park()
                }
            }),
        ),
        ("the units", Check::AnyHost(|_| Err(Error::Refused("no systemd".into())))),
    ];
    let text = diagnosis(&run_until(context, &checks, Instant::now() + Duration::from_secs(1)));
    assert!(text.starts_with("m1: cannot check the disk: no answer within"), "{text}");
    assert!(text.contains("m1: cannot check the units: no systemd"), "{text}");
    let text = diagnosis(&run(context, Check::Api(|_, _| Ok(Outcome::default()))));
    assert!(text.starts_with("No problem was found, but") && text.contains("needs the API: it."), "{text}");
    let text = diagnosis(&run(
        context,
        Check::Master(|_| Ok(Outcome { is_unprotected: true, ..Outcome::default() })),
    ));
    assert!(text.starts_with("No problem was found, but a new machine"), "{text}");
    assert_eq!(diagnosis(&run(context, Check::Master(|_| Ok(Outcome::default())))), "Nothing is wrong.\n");
}

#[test]
fn silent_kubelets_among_hundreds_are_named_in_time() {
    let health = async |Path(name): Path<String>| {
        if name.ends_with('0') {
            std::future::pending::<()>().await;
        }
        if name == "w7" { StatusCode::SERVICE_UNAVAILABLE } else { StatusCode::OK }
    };
    let routes = Router::new().route("/api/v1/nodes/{name}/proxy/healthz", get(health));
    let routes = with_list(routes, "/api/v1/nodes", (0..300).map(|n| node(&format!("w{n}"))).collect());
    let (context, _folder) = context(Role::Master, routes);
    let found = run(context, Check::Api(kubelets::examine)).problems;
    let names: Vec<&str> = found.iter().map(|problem| problem.at.as_str()).collect();
    assert_eq!((names.len(), &names[..3]), (31, &["w0", "w7", "w10"][..]), "{found:?}");
}

#[test]
fn only_volumes_that_have_had_a_folder_are_missed() {
    let volume = |name: &str, host: &str, provisioned_for: &str| {
        let test = json!({"key": "kubernetes.io/hostname", "operator": "In", "values": [host]});
        json!({
            "metadata": {"name": name, "annotations": {
                "pv.kubernetes.io/provisioned-by": "trireme.io/local", "trireme.io/provisioned-for": provisioned_for}},
            "spec": {"claimRef": {"uid": "u"}, "local": {"path": meta::rules::local_volume::path(name)},
                "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [test]}]}}},
        })
    };
    let state = async |Path(name): Path<String>| match name.as_str() {
        "there" => (StatusCode::OK, [(REASON_HEADER, String::new())]),
        "unmounted" => (StatusCode::SERVICE_UNAVAILABLE, [(REASON_HEADER, Refusal::NotMounted.name())]),
        "earlier" => (StatusCode::METHOD_NOT_ALLOWED, [(REASON_HEADER, String::new())]),
        _ => (StatusCode::NOT_FOUND, [(REASON_HEADER, Refusal::Missing.name())]),
    };
    let mut volumes = Vec::from(["there", "unmounted", "earlier", "lost"].map(|name| volume(name, "w1", "")));
    volumes.extend([volume("new", "w1", "u"), volume("away", "w2", "")]);
    let routes = Router::new().route("/api/v1/nodes/w1/proxy/local-volumes/{name}", get(state));
    let routes =
        with_list(with_list(routes, "/api/v1/nodes", vec![node("w1")]), "/api/v1/persistentvolumes", volumes);
    let claim = json!({"metadata": {"namespace": "shop", "name": "db", "uid": "u"}});
    let (context, _folder) =
        context(Role::Master, with_list(routes, "/api/v1/persistentvolumeclaims", vec![claim]));
    let found = run(context, Check::Api(volumes::examine));
    let expect = [
        "unmounted of the claim shop/db is on a disk",
        "lost of the claim shop/db is missing",
        "may still be in /var/lib/kubelet/local-volumes/away",
    ];
    assert_eq!(found.problems.len(), expect.len(), "{found:?}");
    assert!(
        found.problems.iter().zip(expect).all(|(problem, part)| problem.what.contains(part)),
        "{found:?}"
    );
    assert!(found.is_incomplete && found.untested[0].contains("volumes of w1"), "{found:?}");
}

fn record(version: &str, faults: &[Fault]) -> Record {
    Record { version: version.into(), has_kubelet: true, faults: faults.into(), keys: [].into() }
}

#[test]
fn a_record_is_written_only_when_it_changes_and_not_without_end() {
    let stored = Arc::new(Mutex::new((node("m1"), 0)));
    let (reader, writer) = (stored.clone(), stored.clone());
    let patch = async move |body: String| {
        let mut stored = writer.lock();
        stored.0["metadata"] = serde_json::from_str::<Value>(&body).unwrap()["metadata"].take();
        stored.0["metadata"]["labels"].as_object_mut().unwrap().retain(|_, value| !value.is_null());
        stored.1 += 1;
        Json(stored.0.clone())
    };
    let routes = Router::new()
        .route("/api/v1/nodes/m1", get(async move || Json(reader.lock().0.clone())).patch(patch));
    let ((context, _folder), mut publisher, start) =
        (context(Role::Worker, routes), Publisher::default(), Instant::now());
    let mut writes = |second: u64, faults: &[Fault]| {
        let now = start + Duration::from_secs(second);
        context.block_on(publisher.publish(&context.setup, &record("v", faults), now)).unwrap();
        stored.lock().1
    };
    assert_eq!([writes(0, &[]), writes(5, &[]), writes(100, &[])], [1; 3]);
    stored.lock().0 = node("m1");
    assert_eq!(writes(200, &[]), 2, "a restore has removed the record");
    let flapping = (0..100).map(|n| writes(300 + n, &[Fault::StaleRules][..n as usize % 2])).last();
    assert!((20..=26).contains(&flapping.unwrap()), "{flapping:?}");
    for (second, faults, labels) in [(2000, &[Fault::Restarting][..], 1), (2001, &[], 0)] {
        writes(second, faults);
        assert_eq!(stored.lock().0["metadata"]["labels"].as_object().unwrap().len(), labels);
    }
}

#[test]
fn only_current_records_of_other_hosts_count() {
    let host =
        |name: &str| HostReport { version: Some("new".into()), ..HostReport::example(name, "10.0.0.1") };
    let hosts = [host("m1"), host("m2"), HostReport { ready: false, ..host("m3") }, host("w1"), host("w2")];
    let records = |host: &HostReport| {
        Some(record(if host.name == "w2" { "downgraded" } else { "new" }, &[Fault::Stopped(Service::Relay)]))
    };
    let found = publish::evaluate(&Setup::example(Role::Master), &hosts, true, records);
    let places: Vec<&str> = found.problems.iter().map(|problem| problem.at.as_str()).collect();
    assert_eq!(places, ["m1", "m2", "m2", "w1"], "both masters lack their Nodes");
    assert!(found.problems[2].what.contains("no Node") && found.untested[0].contains("of w2,"), "{found:?}");
}

#[test]
fn a_check_is_skipped_only_after_it_has_passed_for_the_same_version() {
    let mut passed = publish::Passed::default();
    let mut count = |version, found| {
        passed.or_check(version, || Ok(vec![faults::Fault::StaleRules; found])).unwrap().len()
    };
    assert_eq!([count(Some(1), 1), count(Some(1), 1), count(Some(1), 0), count(Some(1), 1)], [1, 1, 0, 0]);
    assert_eq!([count(Some(2), 1), count(None, 0), count(None, 1)], [1, 0, 1]);
}
