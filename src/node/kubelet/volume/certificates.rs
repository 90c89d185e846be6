//! The keys and certificates of `podCertificate` sources, which signers issue for PodCertificateRequests.
//!
//! Invariants:
//! - Each request has a new key, which exists only in memory and on the volume's tmpfs.
//! - A source has at most one open request. A denied one is repeated only after it has been deleted.
//! - A certificate stays until its successor is issued.

use std::time::Duration;

use aws_lc_rs::signature::Ed25519KeyPair;
use client::EventType;
use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::{
        certificates::v1beta1::PodCertificateRequestStatus,
        core::v1::{Pod, PodCertificateProjection},
    },
};
use meta::kinds::PodCertificateRequestSpec;
use rcgen::{CertificateParams, DistinguishedName, KeyPair, RsaKeySize};

use super::trust;
use crate::{
    Error,
    context::Context,
    error::Result,
    pod_keys::{Credential, Source},
    podspec::{name, spec, uid},
};

/// Poll intervals for a new request, in milliseconds. Afterwards the volume's own retries poll it.
const PAUSES: [u64; 6] = [50, 100, 200, 400, 800, 1600];

/// The newest credential of a source. Requests one if there is none, or if it is due.
pub(super) async fn get(
    context: &Context,
    pod: &Pod,
    place: (&str, usize),
    projection: &PodCertificateProjection,
) -> Result<Credential> {
    let source = context.certificates.source(uid(pod), place);
    let mut source = source.lock().await;
    let last = match source.issued.clone() {
        Some((credential, due)) if Timestamp::now() < due => return Ok(credential),
        issued => issued.map(|(credential, _)| credential),
    };
    source.renew(context, pod, projection).await.or_else(|error| match last {
        Some(last) => {
            report(context, pod, &error);
            Ok(last)
        }
        None => Err(error),
    })
}

/// Records that a running pod keeps its last certificate.
pub(super) fn report(context: &Context, pod: &Pod, error: &Error) {
    let text = format!("the pod keeps its certificate: {}", error.chain());
    context.recorder.event(&client::reference(pod), EventType::Warning, "FailedCertificateRefresh", text);
}

impl Source {
    async fn renew(
        &mut self,
        context: &Context,
        pod: &Pod,
        projection: &PodCertificateProjection,
    ) -> Result<Credential> {
        let mut pauses = PAUSES[..if self.open.is_none() { PAUSES.len() } else { 0 }].iter();
        let (name, key) = match self.open.clone() {
            Some(open) => open,
            None => self.open.insert(request(context, pod, projection).await?).clone(),
        };
        loop {
            let Some(found) = context.cluster.certificate_request(pod, &name).await? else {
                self.open = None;
                return Err(Error::Volume(format!(
                    "PodCertificateRequest {name} was deleted without a certificate"
                )));
            };
            let answer = answer(&found.status.unwrap_or_default());
            match (
                answer.map_err(|why| Error::Volume(format!("PodCertificateRequest {name} is {why}")))?,
                pauses.next(),
            ) {
                (Some((chain, due)), _) => {
                    let credential = Credential { key, chain };
                    *self = Self { issued: Some((credential.clone(), due)), open: None };
                    return Ok(credential);
                }
                (None, Some(millis)) => tokio::time::sleep(Duration::from_millis(*millis)).await,
                (None, None) => {
                    let signer = &projection.signer_name;
                    return Err(Error::Volume(format!(
                        "PodCertificateRequest {name} waits for the signer {signer}"
                    )));
                }
            }
        }
    }
}

/// The chain of an issued request and the time to replace it; `None` without an answer. `Err` is the signer's refusal.
fn answer(status: &PodCertificateRequestStatus) -> std::result::Result<Option<(String, Timestamp)>, String> {
    let mut conditions = status.conditions.iter().flatten();
    if let Some(refusal) = conditions.find(|one| ["Denied", "Failed"].contains(&one.type_.as_str())) {
        return Err(format!("{}: {}: {}", refusal.type_.to_lowercase(), refusal.reason, refusal.message));
    }
    let issued = status.certificate_chain.as_ref().zip(status.begin_refresh_at.as_ref());
    Ok(issued.map(|(chain, due)| (trust::encode(trust::decode(chain)), due.0)))
}

/// Creates a request for a new key. Returns its name and the key.
async fn request(
    context: &Context,
    pod: &Pod,
    projection: &PodCertificateProjection,
) -> Result<(String, String)> {
    let kind = projection.key_type.clone();
    let made =
        tokio::task::spawn_blocking(move || key_and_stub(&kind)).await.map_err(|error| error.to_string());
    let (key, stub) = made
        .flatten()
        .map_err(|why| Error::Volume(format!("cannot make a key of type {}: {why}", projection.key_type)))?;
    let request = PodCertificateRequestSpec {
        signer_name: projection.signer_name.clone(),
        pod_name: name(pod).into(),
        pod_uid: uid(pod).into(),
        service_account_name: spec(pod).service_account_name.clone().unwrap_or_default(),
        // The client looks it up.
        service_account_uid: String::new(),
        node_name: context.config.node.clone(),
        node_uid: context.node().and_then(|node| node.metadata.uid.clone()).unwrap_or_default(),
        max_expiration_seconds: projection.max_expiration_seconds,
        stub_pkcs10_request: Some(ByteString(stub)),
        unverified_user_annotations: projection.user_annotations.clone(),
    };
    Ok((context.cluster.request_certificate(pod, request).await?, key))
}

/// A new key as PEM, and an empty PKCS#10 request that it has signed.
fn key_and_stub(kind: &str) -> std::result::Result<(String, Vec<u8>), String> {
    let key = match kind {
        "RSA3072" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_3072),
        "RSA4096" => KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, RsaKeySize::_4096),
        "ECDSAP256" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256),
        "ECDSAP384" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P384_SHA384),
        "ECDSAP521" => KeyPair::generate_for(&rcgen::PKCS_ECDSA_P521_SHA512),
        // rcgen would write PKCS#8 version 2, which OpenSSL 3.0 cannot read.
        "ED25519" => {
            let key = Ed25519KeyPair::generate().and_then(|key| key.to_pkcs8v1());
            KeyPair::try_from(key.map_err(|error| error.to_string())?.as_ref())
        }
        _ => return Err("the type is unknown".into()),
    };
    let mut params = CertificateParams::default();
    params.distinguished_name = DistinguishedName::new();
    let made = key.and_then(|key| Ok((key.serialize_pem(), params.serialize_request(&key)?.der().to_vec())));
    made.map_err(|error| error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_ed25519_key_has_the_form_that_openssl_reads() {
        let (key, _) = key_and_stub("ED25519").unwrap();
        assert!(key.starts_with("-----BEGIN PRIVATE KEY-----\nMC4CAQAwBQYDK2VwBCIEI"), "PKCS#8 version 1");
    }
}
