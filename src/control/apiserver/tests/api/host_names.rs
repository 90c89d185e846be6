//! A namespace's editor gets no other site's requests, and serves no certificate for another site.

mod later;
mod listed;

use crate::{
    common::{
        Api, call,
        custom::{define, definition, done},
    },
    tenants::{ingress, object, refusal, start},
};
use base64::prelude::{BASE64_STANDARD, Engine};
use rcgen::{CertificateParams, DnType, DnValue, KeyPair};
use serde_json::{Value, json};

/// Jane's namespace, and another.
const OWN: &str = "default";
const OTHER: &str = "kube-public";
const ALLOWED: &str = "allowed";
const TAKEN: &str = "belongs to another namespace";
const NO_HOST: &str = "without a host name";
const SHOP: &str = "shop.example.com";
const GATEWAY_API: &str = "gateway.networking.k8s.io";

/// The custom kinds and their groups.
const KINDS: [(&str, &str); 7] = [
    ("Gateway", GATEWAY_API),
    ("HTTPRoute", GATEWAY_API),
    ("ListenerSet", GATEWAY_API),
    ("ReferenceGrant", GATEWAY_API),
    ("Certificate", "cert-manager.io"),
    ("CertificateRequest", "cert-manager.io"),
    ("Challenge", "acme.cert-manager.io"),
];

/// A server with the custom kinds.
struct Cluster(Api);

impl Cluster {
    async fn start() -> Self {
        let api = start().await;
        for (kind, group) in KINDS {
            let plural = format!("{}s", kind.to_lowercase());
            let mut one = definition(group, json!({}));
            one["metadata"] = json!({"name": format!("{plural}.{group}"), "annotations": {"api-approved.kubernetes.io": "unapproved"}});
            one["spec"]["names"] = json!({"plural": plural, "kind": kind});
            one["spec"]["versions"][0]["schema"]["openAPIV3Schema"] =
                json!({"type": "object", "x-kubernetes-preserve-unknown-fields": true});
            define(&api, &one).await;
        }
        Self(api)
    }

    /// Creates an object as the administrator.
    async fn create(&self, namespace: &str, object: Value) {
        done(&self.0, "POST", &path(namespace, &object), &object).await;
    }

    /// Creates an object as jane.
    async fn check(&self, object: Value, expect: &str) {
        let text = refusal(&self.0, "POST", &path(OWN, &object), &object).await.unwrap_or(ALLOWED.into());
        assert!(text.contains(expect) && !text.contains(OTHER), "{object}: {text}");
    }

    /// Patches an object as jane.
    async fn check_change(&self, name: &str, object: Value, expect: &str) {
        let path = format!("{}/{name}", path(OWN, &object));
        let merge = [("content-type", "application/merge-patch+json")];
        let (code, text) = call(&self.0.client("jane"), "PATCH", &path, &merge, &object.to_string()).await;
        assert!(if expect == ALLOWED { code == 200 } else { text.contains(expect) }, "{object}: {text}");
    }

    async fn overlaps(&self) -> Value {
        self.report().await["overlaps"].take()
    }

    async fn report(&self) -> Value {
        let (code, text) = self.0.call("GET", "/trireme/host-names", "", "").await;
        assert_eq!(code, 200, "{text}");
        serde_json::from_str(&text).unwrap()
    }
}

/// An object without a kind is an Ingress.
fn path(namespace: &str, object: &Value) -> String {
    match (object["apiVersion"].as_str(), object["kind"].as_str()) {
        (_, Some("Secret")) => format!("/api/v1/namespaces/{namespace}/secrets"),
        (Some(api), Some(kind)) => format!("/apis/{api}/namespaces/{namespace}/{}s", kind.to_lowercase()),
        _ => format!("/apis/networking.k8s.io/v1/namespaces/{namespace}/ingresses"),
    }
}

fn custom(kind: &str, spec: Value) -> Value {
    let (_, group) = KINDS.iter().find(|(known, _)| *known == kind).unwrap();
    let mut object = object(&spec);
    object["apiVersion"] = json!(format!("{group}/v1"));
    object["kind"] = json!(kind);
    object
}

fn named(name: &str, mut object: Value) -> Value {
    object["metadata"]["name"] = json!(name);
    object
}

fn annotated(key: &str, value: &str, mut object: Value) -> Value {
    object["metadata"]["annotations"] = json!({key: value});
    object
}

fn gateway(listeners: &[Value]) -> Value {
    custom("Gateway", json!({"listeners": listeners}))
}

fn shared(name: &str, host: &str) -> Value {
    json!({"name": name, "hostname": host, "allowedRoutes": {"namespaces": {"from": "All"}}})
}

fn route(host: &str) -> Value {
    custom("HTTPRoute", json!({"hostnames": [host]}))
}

/// A route without names on a listener of the Gateway `main`.
fn heir(namespace: &str, listener: &str, rule: Value) -> Value {
    let parent = json!({"namespace": namespace, "name": "main", "sectionName": listener});
    custom("HTTPRoute", json!({"parentRefs": [parent], "rules": [rule]}))
}

fn backends() -> Value {
    json!({"backendRefs": [{"name": "web"}]})
}

fn secured(host: &str, secret: &str) -> Value {
    let mut site = ingress(host);
    site["spec"]["tls"] = json!([{"secretName": secret}]);
    site
}

fn parameters(common_name: DnValue, names: &[&str]) -> CertificateParams {
    let mut all = CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
    all.distinguished_name.push(DnType::CommonName, common_name);
    all
}

fn secret_of(common_name: DnValue, names: &[&str]) -> Value {
    let key = KeyPair::generate().unwrap();
    let chain = parameters(common_name, names).self_signed(&key).unwrap().pem();
    json!({"kind": "Secret", "metadata": {"generateName": "x-"},
        "stringData": {"tls.crt": chain, "tls.key": key.serialize_pem()}})
}

fn secret(names: &[&str]) -> Value {
    secret_of("a site".into(), names)
}

#[tokio::test]
async fn an_ingress_gets_no_host_name_of_another_namespace() {
    let cluster = Cluster::start().await;
    for host in [SHOP, "*.apps.example.com", ""] {
        cluster.create(OTHER, ingress(host)).await;
    }
    cluster.check(ingress("blog.example.com"), ALLOWED).await;
    cluster.check(ingress(SHOP), TAKEN).await;
    cluster.check(ingress("a.apps.example.com"), TAKEN).await;
    cluster.check(ingress("*.example.com"), "is a wildcard").await;
    cluster.check(ingress(""), NO_HOST).await;
    let fallback = object(&json!({"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}));
    cluster.check(fallback.clone(), NO_HOST).await;
    cluster.create(OWN, named("fallback", fallback)).await;
    cluster.check_change("fallback", ingress(""), NO_HOST).await;
    let mut certified = ingress("blog.example.com");
    certified["spec"]["tls"] = json!([{"hosts": [SHOP]}]);
    cluster.check(certified, TAKEN).await;

    // An administrator shares the name.
    cluster.create(OWN, ingress(SHOP)).await;
    cluster.check(ingress(SHOP), ALLOWED).await;
}

#[tokio::test]
async fn only_a_real_solver_holds_no_name() {
    let cluster = Cluster::start().await;
    let solver = |host: &str, path: &str| {
        let mut solver = ingress(host);
        solver["metadata"]["labels"] = json!({"acme.cert-manager.io/http01-solver": "true"});
        solver["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!(path);
        solver
    };
    let challenge = format!("/.well-known/acme-challenge/{}", "t".repeat(43));
    cluster.create(OTHER, ingress(SHOP)).await;
    cluster.check(solver(SHOP, &challenge), TAKEN).await;
    cluster.create(OWN, named("solver", solver(SHOP, &challenge))).await;
    cluster.check(ingress(SHOP), TAKEN).await;
    cluster.check_change("solver", solver(SHOP, "/orders"), TAKEN).await;

    cluster.create(OTHER, solver("a.example.com", &challenge)).await;
    cluster.check(ingress("a.example.com"), ALLOWED).await;
    cluster.create(OTHER, solver("b.example.com", "/.well-known/acme-challenge/")).await;
    cluster.check(ingress("b.example.com"), TAKEN).await;
}

#[tokio::test]
async fn an_ingress_reaches_no_other_site_through_traefiks_rules_and_names() {
    let cluster = Cluster::start().await;
    let matcher = |value| {
        annotated("traefik.ingress.kubernetes.io/router.pathmatcher", value, ingress("blog.example.com"))
    };
    cluster.check(matcher("PathRegexp"), ALLOWED).await;
    let injected = matcher("Path(`/x`) || PathPrefix");
    cluster.check(injected.clone(), "must name one matcher").await;
    let (code, text) =
        cluster.0.call("POST", &path(OWN, &injected), "application/json", &injected.to_string()).await;
    assert_eq!(code, 403, "{text}");

    done(&cluster.0, "POST", "/api/v1/namespaces", &json!({"metadata": {"name": "default-b"}})).await;
    cluster.create("default-b", named("shop", ingress(SHOP))).await;
    cluster
        .check(named("b-shop", ingress("shop-example.com")), "router default-b-shop-shop-example-com")
        .await;
    let mut twin = ingress("blog.example.com");
    twin["spec"]["rules"][0]["http"]["paths"][0]["backend"]["service"]["name"] = json!("b-a");
    cluster.check(twin, "service default-b-a-80").await;
}

#[tokio::test]
async fn routes_and_listeners_get_no_host_name_of_another_namespace() {
    let cluster = Cluster::start().await;
    let only = |namespace: &str, host: &str| {
        let selector = json!({"matchLabels": {"kubernetes.io/metadata.name": namespace}});
        json!({"hostname": host, "allowedRoutes": {"namespaces": {"from": "Selector", "selector": selector}}})
    };
    let listeners = [
        json!({"hostname": SHOP}),
        json!({"hostname": "*.apps.example.com"}),
        shared("https", "*.apps.example.com"),
        only(OWN, "ours.example.com"),
        only("kube-system", "theirs.example.com"),
    ];
    cluster.create(OTHER, gateway(&listeners)).await;
    cluster.create(OTHER, route("taken.apps.example.com")).await;
    for host in [
        "SHOP.example.com",
        "shop.example.com.",
        "taken.apps.example.com",
        "theirs.example.com",
        "*.example.com",
    ] {
        let listeners = json!({"listeners": [{"hostname": host}]});
        for object in [route(host), custom("Gateway", listeners.clone()), custom("ListenerSet", listeners)] {
            cluster.check(object, "Name a host of your own").await;
        }
    }
    cluster.check(custom("HTTPRoute", json!({})), NO_HOST).await;
    cluster.check(gateway(&[json!({"hostname": "free.apps.example.com"})]), TAKEN).await;
    cluster.check(route("free.apps.example.com"), ALLOWED).await;
    cluster.check(route("ours.example.com"), ALLOWED).await;
    cluster.check(gateway(&[json!({"port": 80})]), ALLOWED).await;
    cluster.check(ingress(SHOP), TAKEN).await;
    assert_eq!(cluster.overlaps().await, json!([]));
}

#[tokio::test]
async fn a_route_holds_the_names_that_it_inherits() {
    let cluster = Cluster::start().await;
    let listeners =
        [shared("shop", SHOP), shared("users", "*.users.example.com"), shared("apps", "*.apps.example.com")];
    cluster.create(OTHER, named("main", gateway(&listeners))).await;
    cluster.create("kube-system", heir(OTHER, "shop", backends())).await;
    cluster.create(OTHER, heir(OTHER, "users", backends())).await;
    cluster.create(OTHER, heir(OTHER, "apps", json!({"filters": [{"type": "RequestRedirect"}]}))).await;
    cluster.check(route(SHOP), TAKEN).await;
    cluster.check(route("a.users.example.com"), TAKEN).await;
    cluster.check(route("a.apps.example.com"), ALLOWED).await;

    // A tenant's own route without names, which an administrator has made or which is stored already.
    let own = |host: Value| gateway(&[json!({"name": "web", "hostname": host})]);
    cluster.check(named("main", own(json!("blog.example.com"))), ALLOWED).await;
    cluster.create(OWN, named("blog", heir(OWN, "web", backends()))).await;
    cluster.check_change("blog", heir(OTHER, "shop", backends()), TAKEN).await;
    cluster.check_change("blog", heir(OTHER, "shop", json!({})), TAKEN).await;
    cluster.check_change("main", own(Value::Null), NO_HOST).await;
    cluster.check_change("main", own(json!("news.example.com")), ALLOWED).await;
}

#[tokio::test]
async fn a_secret_gets_no_certificate_for_another_site() {
    let cluster = Cluster::start().await;
    let shops = secret(&[SHOP, "www.example.com"]);
    cluster.create(OTHER, named("shop", shops.clone())).await;
    cluster.create(OTHER, secured(SHOP, "shop")).await;
    for name in [SHOP, "SHOP.example.com", "*.example.com", "www.example.com", "a.test,shop.example.com"] {
        cluster.check(secret(&["blog.test", name]), TAKEN).await;
        cluster.check(secret_of(name.into(), &["blog.test"]), TAKEN).await;
    }
    cluster.check(secret_of(DnValue::BmpString(SHOP.try_into().unwrap()), &[]), TAKEN).await;
    cluster.check(ingress("www.example.com"), TAKEN).await;
    cluster.check(named("blog", secret(&["blog.example.com", "*.default.svc", "localhost"])), ALLOWED).await;
    cluster.check(secured("blog.example.com", "blog"), ALLOWED).await;
    cluster.check_change("blog", secret(&["blog.example.com", SHOP]), TAKEN).await;
    cluster.check_change("blog", secret(&["blog.example.com"]), ALLOWED).await;

    let pem = |secret: &Value| secret["stringData"]["tls.crt"].as_str().unwrap().to_owned();
    let with_chain = |chain: String| {
        let mut secret = secret(&[]);
        secret["stringData"]["tls.crt"] = json!(chain);
        secret
    };
    let harmless = pem(&secret(&["blog.example.com"]));
    cluster
        .check(with_chain(format!("a comment\n{harmless}{}", pem(&shops)).replace('\n', "\r\n")), ALLOWED)
        .await;
    for skipped in [format!("x{harmless}"), harmless.replace("END ", "END X")] {
        cluster.check(with_chain(skipped + &pem(&shops)), "not well-formed").await;
    }
    cluster.check(with_chain(pem(&shops)), TAKEN).await;
    // With the key, it is the certificate that Traefik serves anyway.
    cluster.check(named("copy", shops), ALLOWED).await;
    cluster.check(secured("news.example.com", "copy"), ALLOWED).await;
}

#[tokio::test]
async fn cert_manager_is_asked_for_no_name_of_another_site() {
    let cluster = Cluster::start().await;
    cluster.create(OTHER, ingress(SHOP)).await;
    for (name, expect) in
        [(SHOP, TAKEN), ("*.example.com", TAKEN), ("*.default.svc", ALLOWED), ("a.test", ALLOWED)]
    {
        let request = parameters("a site".into(), &[name]).serialize_request(&KeyPair::generate().unwrap());
        let request = BASE64_STANDARD.encode(request.unwrap().pem().unwrap());
        for object in [
            custom("Certificate", json!({"dnsNames": [name]})),
            custom("Certificate", json!({"commonName": name})),
            custom("Certificate", json!({"literalSubject": format!("O=a,CN={name}")})),
            custom("CertificateRequest", json!({"request": request})),
            annotated("cert-manager.io/common-name", name, ingress("blog.test")),
            annotated("cert-manager.io/alt-names", &format!("b.test, {name}"), gateway(&[])),
        ] {
            cluster.check(object, expect).await;
        }
    }
}

#[tokio::test]
async fn cert_manager_takes_no_other_sites_name_from_an_issuer() {
    let cluster = Cluster::start().await;
    for host in [SHOP, "news.example.com", "granted.test", "a.granted.test"] {
        cluster.create(OTHER, ingress(host)).await;
    }
    let names = ["news.example.com", "*.granted.test"];
    cluster.create(OWN, custom("Certificate", json!({"secretName": "tls", "dnsNames": names}))).await;
    cluster.0.cached().await;
    for (object, expect) in [
        (custom("Challenge", json!({"dnsName": SHOP})), 403),
        (custom("Challenge", json!({"dnsName": "granted.test"})), 403),
        (custom("Challenge", json!({"dnsName": "granted.test", "wildcard": true})), 201),
        (custom("Challenge", json!({"dnsName": "news.example.com"})), 201),
        (named("tls", secret(&[SHOP])), 403),
        (named("tls", secret(&names)), 201),
        (named("other", secret(&[SHOP])), 201),
    ] {
        let (code, text) =
            cluster.0.call("POST", &path(OWN, &object), "application/json", &object.to_string()).await;
        assert_eq!(code, expect, "{object}: {text}");
    }
}

#[tokio::test]
async fn a_shared_certificate_keeps_no_tenant_from_its_names() {
    let cluster = Cluster::start().await;
    cluster.create(OTHER, named("all", secret(&["*.example.com", "blog.test"]))).await;
    let mut listener = shared("https", "");
    listener["tls"] = json!({"certificateRefs": [{"name": "all"}]});
    cluster.create(OTHER, gateway(&[listener])).await;
    cluster.check(route("blog.test"), ALLOWED).await;
    cluster.check(ingress("blog.example.com"), ALLOWED).await;
    assert_eq!(cluster.overlaps().await, json!([]));
    cluster.check(secret(&["blog.example.com"]), ALLOWED).await;
}

fn numbered(count: usize) -> Vec<String> {
    (0..count).map(|number| format!("n{number}.test")).collect()
}

fn large_secret(names: &[String]) -> Value {
    secret_of(names[0].as_str().into(), &Vec::from_iter(names.iter().map(String::as_str)))
}

#[tokio::test]
async fn a_tenants_names_are_limited_in_length_and_number() {
    let cluster = Cluster::start().await;
    cluster.create(OWN, custom("Certificate", json!({"secretName": "issued"}))).await;
    let dotted = |dots: usize| vec!["a.".repeat(dots) + "a"];
    for (number, (names, expect)) in [
        (dotted(50_000), "DNS allows 253"),
        (dotted(127), "DNS allows 253"),
        (numbered(1001), "limit is 1000"),
    ]
    .into_iter()
    .enumerate()
    {
        let listeners = Vec::from_iter(names.iter().map(|name| json!({"hostname": name})));
        let stored = format!("stored-{number}");
        cluster.create(OWN, named(&stored, large_secret(&names))).await;
        for object in [
            large_secret(&names),
            secured("blog.test", &stored),
            custom("Certificate", json!({"dnsNames": names})),
            annotated("cert-manager.io/alt-names", &names.join(","), ingress("blog.test")),
            custom("HTTPRoute", json!({"hostnames": names})),
            gateway(&listeners),
        ] {
            cluster.check(object, expect).await;
        }
        let issued = named("issued", large_secret(&names));
        let (_, text) =
            cluster.0.call("POST", &path(OWN, &issued), "application/json", &issued.to_string()).await;
        assert!(text.contains(expect), "{text}");
        // A renewal adds no name.
        cluster.check_change(&stored, large_secret(&names), ALLOWED).await;
    }
    cluster.check(large_secret(&dotted(126)), ALLOWED).await;
    cluster.check(named("full", large_secret(&numbered(1000))), ALLOWED).await;
    cluster.check(secured("blog.test", "full"), ALLOWED).await;
    let one_more = custom("Certificate", json!({"secretName": "full", "dnsNames": ["more.test"]}));
    cluster.check(one_more, "limit is 1000").await;
}

#[tokio::test]
async fn a_namespaces_rules_and_references_are_limited() {
    let cluster = Cluster::start().await;
    let mut site = ingress("blog.test");
    site["spec"]["tls"] = numbered(1001).iter().map(|name| json!({"secretName": name})).collect();
    cluster.check(site, "further Secrets").await;
    let mut site = ingress("blog.test");
    site["spec"]["rules"][0]["http"]["paths"][0]["path"] = json!("/a".repeat(2049));
    cluster.check(site, "a path has more").await;
    let rules =
        |count| custom("HTTPRoute", json!({"hostnames": ["blog.test"], "rules": vec![json!({}); count]}));
    cluster.check(named("large", rules(9998)), ALLOWED).await;
    cluster.check(ingress("blog.test"), "more than 10000").await;
    cluster.check(route("blog.test"), ALLOWED).await;
    cluster.create(OWN, rules(9)).await;
    cluster.check_change("large", rules(9997), ALLOWED).await;
}

#[tokio::test]
async fn names_follow_the_changes_of_a_served_secret() {
    let cluster = Cluster::start().await;
    cluster.create(OTHER, secured(SHOP, "shop")).await;
    cluster.check(secret(&["a.test"]), ALLOWED).await;
    let shops = named("shop", secret(&["a.test"]));
    cluster.create(OTHER, shops.clone()).await;
    cluster.check(secret(&["a.test"]), TAKEN).await;
    done(&cluster.0, "PUT", &format!("{}/shop", path(OTHER, &shops)), &named("shop", secret(&["b.test"])))
        .await;
    cluster.check(secret(&["a.test"]), ALLOWED).await;
    cluster.check(secret(&["b.test"]), TAKEN).await;
    cluster.check(secret(&["*.test"]), TAKEN).await;
    cluster.create(OTHER, custom("Certificate", json!({"secretName": "shop", "dnsNames": ["a.test"]}))).await;
    cluster.check(secret(&["a.test"]), TAKEN).await;
}

#[tokio::test]
async fn overlaps_stay_and_are_listed() {
    let cluster = Cluster::start().await;
    for host in ["*.apps.example.com", "both.test", "alone.test"] {
        cluster.create(OTHER, ingress(host)).await;
    }
    for host in ["a.apps.example.com", "both.test", ""] {
        cluster.create(OWN, ingress(host)).await;
    }
    for (namespace, host) in [(OTHER, SHOP), (OWN, "blog.test")] {
        cluster.create(namespace, named("site", secret(&[host, SHOP]))).await;
        cluster.create(namespace, secured(host, "site")).await;
    }
    let expect = json!([
        {"name": "*", "namespaces": [OWN], "certificates": []},
        {"name": "a.apps.example.com", "namespaces": [OWN, OTHER], "certificates": []},
        {"name": "both.test", "namespaces": [OWN, OTHER], "certificates": []},
        {"name": SHOP, "namespaces": [OTHER], "certificates": ["default/site"]},
    ]);
    assert_eq!(cluster.overlaps().await, expect);
    cluster.check_change("site", secret(&["blog.test", SHOP]), ALLOWED).await;
    cluster.check(ingress(SHOP), TAKEN).await;
    assert_eq!(call(&cluster.0.client("jane"), "GET", "/trireme/host-names", &[], "").await.0, 403);
}
