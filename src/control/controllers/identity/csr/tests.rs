//! Tests with valid kubelet requests and with requests that must be refused.

use std::{collections::HashMap, sync::LazyLock, time::Duration};

use base64::{Engine, engine::general_purpose::STANDARD};
use k8s_openapi::api::{certificates::v1::CertificateSigningRequest, core::v1::Node};
use rcgen::{BasicConstraints, CertificateParams, DnType, IsCa, KeyPair, SanType};
use serde_json::{Value, json};
use x509_parser::{extensions::GeneralName, pem::parse_x509_pem};

use super::{CLIENT, KUBELET_CLIENT, KUBELET_SERVING, approving::CsrApprover, signing::*};
use crate::framework::{
    controller::{Action, Answer, Controller, Key, Plan, Question},
    store::Stores,
    testing::{NOON, at, cluster_meta, context, load, merge},
};

fn request(common_name: &str, organization: &str, names: &[&str], ca: bool) -> String {
    let mut params = CertificateParams::default();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::CommonName, common_name);
    params.distinguished_name.push(DnType::OrganizationName, organization);
    for name in names {
        let name = match name.parse() {
            Ok(ip) => SanType::IpAddress(ip),
            Err(_) => SanType::DnsName((*name).try_into().unwrap()),
        };
        params.subject_alt_names.push(name);
    }
    if ca {
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    }
    let pem = params
        .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
        .unwrap()
        .pem()
        .unwrap();
    STANDARD.encode(pem)
}

fn csr(signer: &str, request: &str, extra: Value) -> Value {
    let usage = if signer == KUBELET_SERVING { "server auth" } else { "client auth" };
    let mut value = json!({"metadata": cluster_meta("csr"), "spec": {"signerName": signer, "request": request,
        "usages": ["digital signature", usage], "username": "system:node:w1",
        "groups": ["system:nodes", "system:authenticated"]}});
    merge(&mut value, &extra);
    value
}

fn stores(csr: Value) -> Stores {
    let stores = Stores::default();
    let addresses =
        json!([{"type": "InternalIP", "address": "10.90.0.21"}, {"type": "Hostname", "address": "w1"}]);
    load::<Node>(&stores, json!({"metadata": cluster_meta("w1"), "status": {"addresses": addresses}}));
    load::<CertificateSigningRequest>(&stores, csr);
    stores
}

/// Runs the approver, with the requester authorized for the subresources in `allowed`.
fn approve(csr: Value, allowed: &[&str]) -> Plan {
    approve_by(&CsrApprover { has_kubelet_ca: true }, csr, allowed)
}

fn approve_by(approving: &CsrApprover, csr: Value, allowed: &[&str]) -> Plan {
    let stores = stores(csr);
    let mut answers = HashMap::new();
    loop {
        let plan = approving.reconcile(&context(&stores, &answers, at(NOON)), &Key::new("", "csr"));
        if plan.questions.is_empty() {
            return plan;
        }
        for question in plan.questions {
            let Question::Review(text) = &question else { panic!("{question:?}") };
            let yes = allowed.iter().any(|a| text.contains(&format!("\"subresource\":\"{a}\"")));
            answers.insert(question, Answer::Allowed(yes));
        }
    }
}

fn message(plan: &Plan) -> Option<String> {
    let [Action::Update { subresource: "approval", object, .. }] = &plan.actions[..] else { return None };
    object["status"]["conditions"][0]["message"].as_str().map(Into::into)
}

#[test]
fn clients() {
    let node = request("system:node:w1", "system:nodes", &[], false);
    let check = |csr: Value, allowed: &[&str], expect: Option<&str>| {
        let got = message(&approve(csr, allowed));
        assert_eq!(got.is_some(), expect.is_some(), "{got:?}");
        assert!(got.unwrap_or_default().contains(expect.unwrap_or_default()));
    };
    let own = || csr(KUBELET_CLIENT, &node, json!({}));
    let bootstrap = || csr(KUBELET_CLIENT, &node, json!({"spec": {"username": "system:bootstrap:abc"}}));
    check(own(), &["selfnodeclient"], Some("self kubelet"));
    check(own(), &["nodeclient"], Some("Auto approving kubelet client"));
    check(own(), &[], None);
    check(bootstrap(), &["nodeclient"], Some("Auto approving kubelet client"));
    check(bootstrap(), &["selfnodeclient"], None);
    let all = &["nodeclient", "selfnodeclient"];
    check(csr(KUBELET_CLIENT, &request("admin", "system:masters", &[], false), json!({})), all, None);
    check(
        csr(KUBELET_CLIENT, &request("system:node:w1", "system:nodes", &["w1"], false), json!({})),
        all,
        None,
    );
    check(
        csr(
            KUBELET_CLIENT,
            &node,
            json!({"spec": {"usages": ["client auth", "cert sign", "digital signature"]}}),
        ),
        all,
        None,
    );
    check(csr("kubernetes.io/kube-apiserver-client", &node, json!({})), all, None);
    let denied = json!({"status": {"conditions": [{"type": "Denied", "status": "True"}]}});
    check(csr(KUBELET_CLIENT, &node, denied), all, None);
}

#[test]
fn serving() {
    let check = |names: &[&str], extra: Value, expect: bool| {
        let request = request("system:node:w1", "system:nodes", names, false);
        let plan = approve(csr(KUBELET_SERVING, &request, extra), &[]);
        assert_eq!(message(&plan).is_some(), expect, "{names:?}");
    };
    check(&["w1", "10.90.0.21"], json!({}), true);
    check(&["10.90.0.22"], json!({}), false);
    check(&["w1", "kubernetes.default.svc"], json!({}), false);
    check(&[], json!({}), false);
    check(&["w1"], json!({"spec": {"username": "system:node:w2"}}), false);
    check(&["w1"], json!({"spec": {"groups": ["system:authenticated"]}}), false);
    // A node reports its own addresses, so a shared CA requires manual approval.
    let request = request("system:node:w1", "system:nodes", &["w1"], false);
    let shared = CsrApprover { has_kubelet_ca: false };
    assert_eq!(approve_by(&shared, csr(KUBELET_SERVING, &request, json!({})), &[]), Plan::none());
}

/// A CA: certificate and key.
static AUTHORITY: LazyLock<(String, String)> = LazyLock::new(|| {
    let mut params = CertificateParams::default();
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params.distinguished_name.push(DnType::CommonName, "kubernetes");
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    (params.self_signed(&key).unwrap().pem(), key.serialize_pem())
});

fn signing() -> CsrSigner {
    let authority = || Authority::new(&AUTHORITY.0, &AUTHORITY.1).unwrap();
    CsrSigner {
        authorities: SIGNERS.iter().map(|s| (*s, authority())).collect(),
        duration: Duration::from_secs(365 * 24 * 3600),
    }
}

fn sign(csr: Value) -> Value {
    let stores = stores(csr);
    let answers = HashMap::new();
    let plan = signing().reconcile(&context(&stores, &answers, at(NOON)), &Key::new("", "csr"));
    match &plan.actions[..] {
        [Action::Update { subresource: "status", object, .. }] => object["status"].clone(),
        _ => json!(null),
    }
}

#[test]
fn signs_what_is_approved_and_nothing_more() {
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let node = request("system:node:w1", "system:nodes", &[], true);
    assert_eq!(sign(csr(KUBELET_CLIENT, &node, json!({}))), json!(null));
    let mut with_life = csr(KUBELET_CLIENT, &node, approved.clone());
    with_life["spec"]["expirationSeconds"] = json!(3600);
    let status = sign(with_life);
    let pem = STANDARD.decode(status["certificate"].as_str().expect("a certificate")).unwrap();
    let (_, pem) = parse_x509_pem(&pem).unwrap();
    let certificate = pem.parse_x509().unwrap();
    assert_eq!(certificate.subject().to_string(), "CN=system:node:w1, O=system:nodes");
    assert_eq!(certificate.validity().not_after.timestamp(), at(NOON).as_second() + 3600);
    assert_eq!(certificate.validity().not_before.timestamp(), at(NOON).as_second() - 300);
    assert!(!certificate.is_ca(), "the request asked to be a CA");
    let extended = certificate.extended_key_usage().unwrap().unwrap().value;
    assert!(extended.client_auth && !extended.server_auth);
    // Approved manually, but in violation of the signer's rules.
    let masters = request("system:node:w1", "system:masters", &[], false);
    let status = sign(csr(KUBELET_CLIENT, &masters, approved.clone()));
    assert_eq!(status["conditions"][1]["type"], "Failed");
    assert_eq!(status.get("certificate"), None);
    assert_eq!(sign(csr("example.com/other", &node, approved)), json!(null));
}

/// A request whose subject `openssl` made: CN=jane, O=one, O=two, O=three.
const THREE_GROUPS: &str = "-----BEGIN CERTIFICATE REQUEST-----
MIH2MIGdAgEAMDsxDTALBgNVBAMMBGphbmUxDDAKBgNVBAoMA29uZTEMMAoGA1UE
CgwDdHdvMQ4wDAYDVQQKDAV0aHJlZTBZMBMGByqGSM49AgEGCCqGSM49AwEHA0IA
BOoCgoyFr5dDIiXBRstqqDlb+Q1pyyBmNmS/p8S5HA1xdnTcbDvwfnzZMNsmeJwK
HlSPBu9Ieg8y9ExPcalC6B+gADAKBggqhkjOPQQDAgNIADBFAiArR3XF1T7k9z85
B+pceerRjY1I04B5BdwxjEModu/SsQIhAMzxUYtMLTmVqkQFTtg/guR+p0Vty4t+
1oKF7xGFd0zl
-----END CERTIFICATE REQUEST-----
";

#[test]
fn clients_may_be_in_several_groups() {
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let status = sign(csr(CLIENT, &STANDARD.encode(THREE_GROUPS), approved));
    let pem = STANDARD.decode(status["certificate"].as_str().expect("a certificate")).unwrap();
    let (_, pem) = parse_x509_pem(&pem).unwrap();
    let certificate = pem.parse_x509().unwrap();
    assert_eq!(certificate.subject().to_string(), "CN=jane, O=one, O=two, O=three");
    let (_, authority) = parse_x509_pem(AUTHORITY.0.as_bytes()).unwrap();
    certificate
        .verify_signature(Some(authority.parse_x509().unwrap().public_key()))
        .expect("signed by the CA");
}

/// A request that `openssl` made for a P-384 key, with SHA-256, a key identifier, an unknown extended usage, and the
/// alternative names DNS, RID, otherName and IP.
const EXTENSIONS: &str = "-----BEGIN CERTIFICATE REQUEST-----
MIIBaTCB8QIBADAPMQ0wCwYDVQQDDARqYW5lMHYwEAYHKoZIzj0CAQYFK4EEACID
YgAEIGHaSR1kzuhLJRX8N0U9h+Ppe2rL9/mwF8vqVGC9Ua/j8q4N1QwXvF5BO+Xp
n3QLIF5N447D2JYiORyOYQG3fZpjIFGJ9O8dTEDQrttGYoRrRJMyqpL37meaCdjy
OX2toGMwYQYJKoZIhvcNAQkOMVQwUjAdBgNVHQ4EFgQUvQCWr3Jq1AIH30mzLsFr
MailitgwDgYDVR0lBAcwBQYDKgMEMCEGA1UdEQQaMBiCAWGIAioDoAkGAioDoAMM
AXiHBAECAwQwCgYIKoZIzj0EAwIDZwAwZAIwOhwSslA0HiNMzj6F6dk6QAPY+bi9
+WoANZjFuF99tsSYrU0zpiWsoa103XyzbAMLAjBgKEq2eIKmgHIpvDTWUjoNva/M
9D+jDrcTgPPcTJ/FvhcFKIGhNQVwQdyO/mYjh2o=
-----END CERTIFICATE REQUEST-----
";

#[test]
fn other_extensions_and_names_are_ignored() {
    let approved = json!({"status": {"conditions": [{"type": "Approved", "status": "True"}]}});
    let status = sign(csr(CLIENT, &STANDARD.encode(EXTENSIONS), approved));
    let pem = STANDARD.decode(status["certificate"].as_str().expect("a certificate")).unwrap();
    let (_, pem) = parse_x509_pem(&pem).unwrap();
    let certificate = pem.parse_x509().unwrap();
    let names = &certificate.subject_alternative_name().unwrap().unwrap().value.general_names;
    assert_eq!(*names, [GeneralName::DNSName("a"), GeneralName::IPAddress(&[1, 2, 3, 4])]);
    let (_, request) = parse_x509_pem(EXTENSIONS.as_bytes()).unwrap();
    let key = certificate.public_key().raw;
    assert!(request.contents.windows(key.len()).any(|window| window == key), "the key is the requested one");
}

#[test]
fn a_failed_request_names_the_rule_that_it_breaks() {
    let (node, nodes, signs) = ("system:node:w1", "system:nodes", "digital signature");
    let check = |signer: &str, request: String, usages: &[&str], expect: &str| {
        let approved = json!({"conditions": [{"type": "Approved", "status": "True"}]});
        let status = sign(csr(signer, &request, json!({"spec": {"usages": usages}, "status": approved})));
        assert_eq!(status["conditions"][1]["message"], expect);
    };
    let named = |names: &[&str]| request(node, nodes, names, false);
    let (client, server) = (["client auth", signs], ["server auth", signs]);
    check(CLIENT, named(&[]), &[signs], "missing required usage for client certificate: client auth");
    check(
        CLIENT,
        named(&[]),
        &["client auth", "server auth"],
        "invalid usage for client certificate: server auth",
    );
    check(
        KUBELET_CLIENT,
        request(node, "a", &[], false),
        &client,
        "subject organization is not system:nodes",
    );
    let text = "subject common name does not begin with system:node:";
    check(KUBELET_CLIENT, request("a", nodes, &[], false), &client, text);
    check(KUBELET_CLIENT, named(&["a"]), &client, "DNS subjectAltNames are not allowed");
    check(KUBELET_CLIENT, named(&["1.2.3.4"]), &client, "IP subjectAltNames are not allowed");
    let text = "usages did not match [client auth digital signature key encipherment]";
    check(KUBELET_CLIENT, named(&[]), &["client auth"], text);
    check(KUBELET_SERVING, named(&[]), &server, "DNS or IP subjectAltName is required");
    let text = "usages did not match [digital signature key encipherment server auth]";
    check(KUBELET_SERVING, named(&["a"]), &[signs], text);
}
