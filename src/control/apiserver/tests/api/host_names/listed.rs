//! Objects from before the check stay, and are listed. They are stored as an administrator's are.

use super::*;

fn uses(name: &str, namespaces: &[&str], certificates: &[&str]) -> Value {
    json!({"name": name, "namespaces": namespaces, "certificates": certificates})
}

fn request(secret: &str, name: &str) -> Value {
    custom("Certificate", json!({"secretName": secret, "dnsNames": [name]}))
}

fn fallback() -> Value {
    object(&json!({"defaultBackend": {"service": {"name": "a", "port": {"number": 80}}}}))
}

#[tokio::test]
async fn certificates_for_another_namespaces_site_are_listed() {
    let cluster = Cluster::start().await;
    for host in [SHOP, "*.apps.test", "news.test", "a.wild.test"] {
        cluster.create(OTHER, ingress(host)).await;
    }
    cluster.create(OWN, named("served", secret(&["blog.test", "news.test", "a.apps.test"]))).await;
    cluster.create(OWN, secured("blog.test", "served")).await;
    for (secret, name) in
        [("shop", SHOP), ("wild", "*.wild.test"), ("own", "blog.test"), ("free", "free.test")]
    {
        cluster.create(OWN, request(secret, name)).await;
    }
    let expect = [
        uses("a.apps.test", &[OTHER], &["default/served"]),
        uses("a.wild.test", &[OTHER], &["default/wild"]),
        uses("news.test", &[OTHER], &["default/served"]),
        uses(SHOP, &[OTHER], &["default/shop"]),
    ];
    assert_eq!(cluster.overlaps().await, json!(expect));
}

#[tokio::test]
async fn a_copied_or_lent_certificate_is_no_overlap() {
    let cluster = Cluster::start().await;
    let copied = named("shop", secret(&[SHOP]));
    cluster.create(OWN, copied.clone()).await;
    cluster.create(OWN, request("shop", SHOP)).await;
    cluster.create(OTHER, copied).await;
    cluster.create(OTHER, secured(SHOP, "shop")).await;

    cluster.create(OWN, named("lent", secret(&["lent.test"]))).await;
    let grant = json!({"from": [{"namespace": OTHER}], "to": [{"kind": "Secret"}]});
    cluster.create(OWN, custom("ReferenceGrant", grant)).await;
    let tls = json!({"certificateRefs": [{"namespace": OWN, "name": "lent"}]});
    cluster.create(OTHER, gateway(&[json!({"hostname": "lent.test", "tls": tls})])).await;
    assert_eq!(cluster.report().await, json!({"overlaps": [], "wildcards": []}));
}

#[tokio::test]
async fn wildcards_are_listed_before_they_match_a_site() {
    let cluster = Cluster::start().await;
    cluster.create("kube-system", ingress("*.system.test")).await;
    cluster.create(OWN, ingress("*.apps.test")).await;
    cluster.create(OWN, fallback()).await;
    cluster.create(OWN, named("wild", secret(&["*.example.com", "*.default.svc"]))).await;
    cluster.create(OWN, request("wild", "*.renewed.test")).await;
    cluster.create(OWN, secured("blog.test", "wild")).await;
    let expect = [
        uses("", &[OWN], &[]),
        uses("*.apps.test", &[OWN], &[]),
        uses("*.example.com", &[], &["default/wild"]),
        uses("*.renewed.test", &[], &["default/wild"]),
    ];
    assert_eq!(cluster.report().await, json!({"overlaps": [], "wildcards": expect}));
    cluster.create(OTHER, fallback()).await;
    assert_eq!(cluster.overlaps().await, json!([uses("", &[OWN, OTHER], &[])]));
}
