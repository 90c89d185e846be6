//! Writes that meet, and what a tenant has prepared before another namespace's site exists.

use super::*;
use crate::{
    common::{send, slow::Slow},
    tenants::{FLAGS, start_on},
};
use apiserver::store::memory::Memory;
use std::sync::Arc;

const TOKEN: &str = "evaGxfADs6pSRb2LAv9IZf17Dt3juxGJ-PCt92wr-oA";
const WILDCARD: &str = "is a wildcard, and so could be served";

impl Cluster {
    /// Creates an object in jane's namespace as cert-manager, which may write everywhere.
    async fn check_controller(&self, object: Value, expect: &str) {
        self.0.cached().await;
        let (code, text) =
            self.0.call("POST", &path(OWN, &object), "application/json", &object.to_string()).await;
        assert!(
            if expect == ALLOWED { code == 201 } else { code == 403 && text.contains(expect) },
            "{object}: {text}"
        );
    }
}

fn challenge(name: &str, token: &str) -> Value {
    custom("Challenge", json!({"type": "HTTP-01", "dnsName": name, "token": token}))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn simultaneous_writes_give_a_name_to_one_namespace() {
    let store = Slow::new(Arc::new(Memory::new()));
    let one = start_on(store.clone()).await;
    let binding = json!({"metadata": {"name": "jane"}, "subjects": [{"kind": "User", "name": "jane"}],
        "roleRef": {"kind": "ClusterRole", "name": "cluster-admin"}});
    let bindings = format!("/apis/rbac.authorization.k8s.io/v1/namespaces/{OTHER}/rolebindings");
    done(&one, "POST", &bindings, &binding).await;
    let two = Api::start(store.clone(), &FLAGS).await;
    one.cached().await;
    let existing = named("site", ingress("site.test"));
    done(&one, "POST", &path(OTHER, &existing), &existing).await;
    let create = async |api: &Api, namespace: &str, site: &Value| {
        refusal(api, "POST", &path(namespace, site), site).await.is_none()
    };
    let change = async |site: &Value| {
        let patch = json!({"spec": site["spec"]});
        refusal(&two, "PATCH", &format!("{}/site", path(OTHER, site)), &patch).await.is_none()
    };
    let [a, b, c, d] = ["a.test", "b.test", "c.test", "d.test"].map(ingress);
    // Both writes have passed admission before either reaches the store.
    let pair = || store.pair_writes("/registry/ingress");
    pair();
    let (first, second) = tokio::join!(create(&one, OWN, &a), create(&two, OTHER, &a));
    assert_ne!(first, second, "two creates");
    pair();
    let (first, second) = tokio::join!(create(&one, OWN, &b), change(&b));
    assert_ne!(first, second, "a create and a patch");
    pair();
    assert_eq!(tokio::join!(create(&one, OWN, &c), create(&two, OTHER, &d)), (true, true));
}

#[tokio::test]
async fn a_tenant_serves_no_wildcard_that_later_sites_would_get() {
    let cluster = Cluster::start().await;
    let wildcard = || secret(&["blog.test", "*.example.com"]);
    cluster.check(named("unused", wildcard()), ALLOWED).await;
    cluster.check(secured("blog.test", "unused"), WILDCARD).await;
    cluster.check(secured("blog.test", "blog"), ALLOWED).await;
    cluster.check(named("blog", wildcard()), WILDCARD).await;
    let request = |names: Value| custom("Certificate", json!({"secretName": "blog", "dnsNames": names}));
    cluster.check(request(json!(["*.example.com"])), WILDCARD).await;
    cluster
        .check(annotated("cert-manager.io/alt-names", "*.example.com", ingress("blog.test")), WILDCARD)
        .await;
    cluster.check(request(json!(["blog.test"])), ALLOWED).await;
    cluster.check_controller(named("blog", wildcard()), WILDCARD).await;

    // An administrator grants the wildcard. The tenant then renews and uses it.
    cluster.create(OWN, secured("blog.test", "unused")).await;
    cluster.check_change("unused", wildcard(), ALLOWED).await;
    cluster.check(named("blog", wildcard()), ALLOWED).await;
}

#[tokio::test]
async fn an_administrator_is_warned_of_a_tenants_earlier_certificate() {
    let cluster = Cluster::start().await;
    cluster.check(named("early", secret(&[SHOP])), ALLOWED).await;
    cluster.check(secured("blog.test", "early"), ALLOWED).await;
    for (host, is_warned) in [(SHOP, true), ("blog.test", true), ("free.test", false)] {
        let site = ingress(host);
        let request = http::Request::post(path(OTHER, &site)).header("content-type", "application/json");
        let answer =
            send(&cluster.0.admin, request.body(site.to_string().into_bytes().into()).unwrap()).await;
        assert_eq!(answer.status(), 201);
        assert_eq!(answer.headers().contains_key("warning"), is_warned, "{host}");
    }
}

#[tokio::test]
async fn a_solver_gets_only_one_path_of_one_host() {
    let cluster = Cluster::start().await;
    let any_host = "would have no host name";
    for (name, token, expect) in [
        ("blog.test", TOKEN, ALLOWED),
        ("blog.test", "", "spec.token"),
        ("blog.test", &format!("{TOKEN}|.*"), "spec.token"),
        ("", TOKEN, any_host),
        ("192.0.2.1", TOKEN, any_host),
        ("*.blog.test", TOKEN, any_host),
    ] {
        cluster.check(challenge(name, token), expect).await;
        cluster.check_controller(challenge(name, token), expect).await;
    }
    let request = custom("Certificate", json!({"ipAddresses": ["192.0.2.1"]}));
    cluster.check(request.clone(), ALLOWED).await;
    cluster.check_controller(challenge("192.0.2.1", TOKEN), any_host).await;
    cluster.create(OWN, request).await;
    cluster.check_controller(challenge("192.0.2.1", TOKEN), ALLOWED).await;
}

#[tokio::test]
async fn an_earlier_request_is_not_solved_for_another_namespaces_site() {
    let cluster = Cluster::start().await;
    let request = |name: &str| custom("Certificate", json!({"secretName": name, "dnsNames": [name]}));
    cluster.check(named("early", request(SHOP)), ALLOWED).await;
    let mut owned = request("owned.test");
    owned["metadata"]["ownerReferences"] =
        json!([{"apiVersion": "networking.k8s.io/v1", "kind": "Ingress", "name": "removed", "uid": "1"}]);
    cluster.create(OWN, owned).await;
    cluster.create(OWN, request("granted.test")).await;
    cluster.check_controller(challenge(SHOP, TOKEN), ALLOWED).await;
    for host in [SHOP, "owned.test", "granted.test"] {
        cluster.create(OTHER, ingress(host)).await;
    }
    let mut unmarked = custom("Certificate", json!({}));
    unmarked["metadata"] = json!({"annotations": null});
    cluster.check_change("early", unmarked, ALLOWED).await;
    cluster.check_controller(challenge(SHOP, TOKEN), TAKEN).await;
    cluster.check_controller(challenge("owned.test", TOKEN), TAKEN).await;
    cluster.check_controller(challenge("granted.test", TOKEN), ALLOWED).await;
}

#[tokio::test]
async fn a_solvers_rule_in_a_tenants_ingress_holds_no_name() {
    let cluster = Cluster::start().await;
    cluster.create(OTHER, ingress(SHOP)).await;
    let mut rule = ingress(SHOP)["spec"]["rules"][0].take();
    rule["http"]["paths"][0]["path"] = json!(format!("/.well-known/acme-challenge/{TOKEN}"));
    let mut site = ingress("blog.test");
    site["spec"]["rules"].as_array_mut().unwrap().push(rule);
    cluster.create(OWN, site).await;
    cluster.check(ingress(SHOP), TAKEN).await;
    assert_eq!(cluster.overlaps().await, json!([]));
}

#[tokio::test]
async fn a_certificate_from_before_a_site_is_not_served_for_it() {
    let cluster = Cluster::start().await;
    cluster.check(named("early", secret(&[SHOP])), ALLOWED).await;
    cluster.check(custom("Certificate", json!({"secretName": "later", "dnsNames": [SHOP]})), ALLOWED).await;
    cluster.create(OTHER, ingress(SHOP)).await;
    let listener = |namespace: &str| {
        gateway(&[json!({"tls": {"certificateRefs": [{"namespace": namespace, "name": "early"}]}})])
    };
    cluster.check(secured("blog.example.com", "early"), TAKEN).await;
    cluster.check(secured("blog.example.com", "later"), TAKEN).await;
    cluster.check(listener(OWN), TAKEN).await;
    cluster.create("kube-system", listener(OWN)).await;
    let grant = json!({"from": [{"namespace": "kube-system"}], "to": [{"kind": "Secret"}]});
    cluster.check(custom("ReferenceGrant", grant), TAKEN).await;
}
