//! Approves kubelets' requests for serving certificates where the cluster's CA signs them, as after a takeover.
//!
//! The controller manager approves none there: nodes report their own addresses, and clients of the API trust
//! that CA. A master knows the API's names, so it approves a request that has none of them. A master's own name
//! and address are approved only for the kubelet whose client certificate is on that master's disk.

use std::{fs, net::IpAddr, time::Duration};

use cluster::api::connect;
use host_base::{Error, Result, sha256_hex};
use host_config::setup::Setup;
use k8s_openapi::api::{certificates::v1::CertificateSigningRequest, core::v1::Node};
use kube::{
    Api, ResourceExt,
    api::{ListParams, Patch, PatchParams},
};
use machine::records::setup;
use serde_json::json;
use x509_parser::{
    certification_request::X509CertificationRequest,
    extensions::{GeneralName, ParsedExtension},
    pem::parse_x509_pem,
    prelude::FromDer,
};

pub(super) const POLL_INTERVAL: Duration = Duration::from_secs(3);
/// The timeout for all API requests of one pass.
const API_TIMEOUT: Duration = Duration::from_secs(10);
const SIGNER: &str = "kubernetes.io/kubelet-serving";
/// The key under which the API server records the client certificate of a request.
const CREDENTIAL_ID: &str = "authentication.kubernetes.io/credential-id";

/// The facts about this master that an approval depends on.
struct Approver {
    setup: Setup,
    /// The names in this master's API certificate.
    api_names: Vec<String>,
    /// The ID of the client certificate of this master's kubelet.
    own_credential: Option<String>,
}

/// Approves the pending requests that are safe.
pub(super) async fn approve() -> Result<()> {
    let setup = setup::read()?;
    let paths = setup.host.paths.clone();
    let file = paths.pki().join("apiserver.crt");
    let api_names = pki::alternative_names(&fs::read_to_string(&file).map_err(Error::file("read", &file))?);
    let own = fs::read_to_string(paths.kubelet_pki().join("kubelet-client-current.pem")).unwrap_or_default();
    let own_credential =
        pki::ca_certificates(&own).next().map(|(_, der)| format!("X509SHA256={}", sha256_hex(&der)));
    let approver = Approver { setup, api_names, own_credential };
    let pass = approver.approve_pending(connect(&paths.admin_conf()).await?);
    let action = "approve the serving certificates of kubelets";
    tokio::time::timeout(API_TIMEOUT, pass).await.map_err(Error::api(action))?.map_err(Error::api(action))
}

impl Approver {
    async fn approve_pending(&self, client: kube::Client) -> kube::Result<()> {
        let (requests, nodes) =
            (Api::<CertificateSigningRequest>::all(client.clone()), Api::<Node>::all(client));
        for request in requests.list(&ListParams::default()).await? {
            let Some(name) = pending_node(&request) else { continue };
            if nodes.get_opt(name).await?.is_some_and(|node| self.is_safe(&request, &node)) {
                let message = "Auto approving kubelet serving certificate: it has no name of the API.";
                let approved = json!({"type": "Approved", "status": "True", "reason": "AutoApproved", "message": message});
                let patch = Patch::Merge(json!({
                    "metadata": {"resourceVersion": request.resource_version()}, "status": {"conditions": [approved]},
                }));
                match requests.patch_approval(&request.name_any(), &PatchParams::default(), &patch).await {
                    // Another master has approved it.
                    Err(kube::Error::Api(status)) if status.code == 409 => {}
                    done => drop(done?),
                }
            }
        }
        Ok(())
    }

    fn is_safe(&self, request: &CertificateSigningRequest, node: &Node) -> bool {
        let Some((subject, names)) = parse(&request.spec.request.0) else { return false };
        let credential = request.spec.extra.as_ref().and_then(|extra| extra.get(CREDENTIAL_ID)?.first());
        let is_own = credential.is_some() && credential == self.own_credential.as_ref();
        let addresses = || node.status.iter().flat_map(|status| status.addresses.iter().flatten());
        let is_of_node = |name: &String| match name.parse::<IpAddr>() {
            Ok(address) => addresses().any(|one| one.address.parse() == Ok(address)),
            Err(_) => *name == node.name_any(),
        };
        Some(subject) == request.spec.username
            && names.iter().all(|name| is_of_node(name) && (is_own || !self.is_reserved(name)))
    }

    /// Whether clients may reach the API or a Service at this name.
    fn is_reserved(&self, name: &str) -> bool {
        let (cluster, settings) = (&self.setup.cluster, &self.setup.cluster.settings);
        let of_masters = cluster.masters.iter().flat_map(|one| [one.name.clone(), one.address.to_string()]);
        let mut known = of_masters.chain(self.api_names.iter().chain(&settings.tls_san).cloned());
        let is_service = match name.parse::<IpAddr>() {
            Ok(address) => {
                settings.service_network.contains(address)
                    || address.is_loopback()
                    || address != address.to_canonical()
            }
            Err(_) => name.split('.').any(|label| label == "svc"),
        };
        is_service || known.any(|one| one.eq_ignore_ascii_case(name))
    }
}

/// The node that has requested a serving certificate, if the request is neither approved nor denied.
fn pending_node(request: &CertificateSigningRequest) -> Option<&str> {
    let is_decided = request.status.iter().any(|status| status.conditions.iter().flatten().next().is_some());
    let is_node = request.spec.groups.iter().flatten().any(|group| group == "system:nodes");
    let name = request.spec.username.as_deref()?.strip_prefix("system:node:")?;
    (request.spec.signer_name == SIGNER && is_node && !is_decided).then_some(name)
}

/// The common name and the alternative names of a request. `None` if a name is neither a DNS name nor an address.
fn parse(pem: &[u8]) -> Option<(String, Vec<String>)> {
    let (_, pem) = parse_x509_pem(pem).ok()?;
    let (_, request) = X509CertificationRequest::from_der(&pem.contents).ok()?;
    let subject =
        request.certification_request_info.subject.iter_common_name().next()?.as_str().ok()?.to_owned();
    let mut names = Vec::new();
    for extension in request.requested_extensions()? {
        let ParsedExtension::SubjectAlternativeName(found) = extension else { continue };
        for name in &found.general_names {
            names.push(match name {
                GeneralName::DNSName(name) => (*name).to_owned(),
                GeneralName::IPAddress(bytes) => {
                    let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                    v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok()?.to_string()
                }
                _ => return None,
            });
        }
    }
    Some((subject, names))
}

#[cfg(test)]
mod tests {
    use host_config::components::{Master, Role};
    use k8s_openapi::ByteString;
    use rcgen::{CertificateParams, DnType, KeyPair};

    use super::*;

    /// Whether the master m1 approves a request of `node`, which reports `address`, sent with `credential`.
    fn approves(node: &str, address: &str, names: &[&str], credential: &str) -> bool {
        let mut setup = Setup::example(Role::Master);
        let master = |n: u8| Master { name: format!("m{n}"), address: [10, 0, 0, n].into() };
        setup.cluster.masters = vec![master(1), master(2)];
        let api_names = vec!["api.example.com".into(), "10.0.0.100".into()];
        let approver = Approver { setup, api_names, own_credential: Some("own".into()) };
        let user = format!("system:node:{node}");
        let mut params =
            CertificateParams::new(names.iter().map(ToString::to_string).collect::<Vec<_>>()).unwrap();
        params.distinguished_name.push(DnType::CommonName, user.clone());
        let pem = params
            .serialize_request(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap())
            .unwrap()
            .pem()
            .unwrap();
        let spec = json!({"signerName": SIGNER, "username": user, "groups": ["system:nodes"],
            "extra": {CREDENTIAL_ID: [credential]}, "request": ByteString(pem.into_bytes())});
        let request = serde_json::from_value(json!({"metadata": {}, "spec": spec})).unwrap();
        let status = json!({"addresses": [{"type": "InternalIP", "address": address}]});
        assert_eq!(pending_node(&request), Some(node));
        let node = serde_json::from_value(json!({"metadata": {"name": node}, "status": status})).unwrap();
        approver.is_safe(&request, &node)
    }

    #[test]
    fn a_node_gets_its_own_names_and_none_of_the_api() {
        assert!(approves("w1", "10.0.0.7", &["w1", "10.0.0.7"], "other"));
        assert!(!approves("w1", "10.0.0.7", &["w1", "10.0.0.8"], "other"));
        assert!(!approves("w1", "10.0.0.7", &["w2"], "other"));
        for address in ["10.0.0.2", "10.0.0.100", "10.96.0.1", "127.0.0.1"] {
            assert!(!approves("w1", address, &["w1", address], "other"), "{address}");
        }
        for name in ["m2", "api.example.com", "hook.default.svc"] {
            assert!(!approves(name, "10.0.0.7", &[name], "other"), "{name}");
        }
    }

    #[test]
    fn a_master_approves_its_names_only_for_its_own_kubelet() {
        assert!(approves("m1", "10.0.0.1", &["m1", "10.0.0.1"], "own"));
        assert!(!approves("m1", "10.0.0.1", &["m1", "10.0.0.1"], "other"));
    }
}
