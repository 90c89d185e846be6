//! The csrsigning controller: issues certificates for approved requests.
//!
//! Invariants:
//! - A certificate contains only what its signer's rules allow, and expires no later than its CA.
//! - The CA's private key never leaves `Authority`.

use std::{collections::BTreeMap, time::Duration};

use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestCondition},
    apimachinery::pkg::apis::meta::v1::Time,
};
use meta::revocation::BACKDATE_SECONDS;
use rcgen::{
    CertificateParams, DistinguishedName, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyPair, KeyUsagePurpose,
};
use x509_parser::pem::parse_x509_pem;

use super::{
    CLIENT, KUBELET_CLIENT, KUBELET_SERVING, LEGACY, ParsedRequest, has_condition, is_issued, parse, subject,
};
use crate::{
    Error,
    framework::{
        controller::{Context, Controller, Key, Plan, update},
        store::{Change, Stores},
    },
};

/// Minimum validity period in seconds.
const MIN_VALIDITY_SECONDS: i32 = 600;

/// A certificate authority.
pub(crate) struct Authority {
    issuer: Issuer<'static, KeyPair>,
    key: KeyPair,
    not_after: i64,
}

impl Authority {
    /// Reads a CA from PEM texts.
    pub(crate) fn new(certificate: &str, key: &str) -> Result<Self, Error> {
        let wrong = |source| Error::Authority { source };
        let pair = || KeyPair::from_pem(key).map_err(wrong);
        let issuer = Issuer::from_ca_cert_pem(certificate, pair()?).map_err(wrong)?;
        let (_, pem) = parse_x509_pem(certificate.as_bytes())
            .map_err(|_| wrong(rcgen::Error::CouldNotParseCertificate))?;
        let parsed = pem.parse_x509().map_err(|_| wrong(rcgen::Error::CouldNotParseCertificate))?;
        Ok(Self { issuer, key: pair()?, not_after: parsed.validity().not_after.timestamp() })
    }
}

/// The signing controller, with a CA for each signer.
pub(crate) struct CsrSigner {
    /// By signer name.
    pub(crate) authorities: BTreeMap<&'static str, Authority>,
    /// `--cluster-signing-duration`.
    pub(crate) duration: Duration,
}

/// The built-in signers.
pub(crate) const SIGNERS: &[&str] = &[CLIENT, KUBELET_CLIENT, KUBELET_SERVING, LEGACY];

impl Controller for CsrSigner {
    fn keys(&self, stores: &Stores) -> Vec<Key> {
        stores.csrs.keys()
    }

    fn wake(&self, _: &Stores, change: &Change) -> Vec<Key> {
        super::changed_request(change)
    }

    fn reconcile(&self, context: &Context<'_>, key: &Key) -> Plan {
        let Some(csr) = context.stores.csrs.get(key) else { return Plan::none() };
        if !has_condition(&csr, "Approved")
            || has_condition(&csr, "Denied")
            || has_condition(&csr, "Failed")
            || is_issued(&csr)
        {
            return Plan::none();
        }
        let Some(authority) = self.authorities.get(csr.spec.signer_name.as_str()) else {
            return Plan::none();
        };
        let mut done = (*csr).clone();
        let status = done.status.get_or_insert_default();
        match self.sign(authority, &csr, context.now) {
            Ok(pem) => status.certificate = Some(ByteString(pem.into_bytes())),
            Err(why) => status.conditions.get_or_insert_default().push(failed(why, context.now)),
        }
        Plan::of(vec![update(&done, "status")])
    }
}

fn failed(message: String, now: Timestamp) -> CertificateSigningRequestCondition {
    CertificateSigningRequestCondition {
        type_: "Failed".into(),
        status: "True".into(),
        reason: Some("SignerValidationFailure".into()),
        message: Some(message),
        last_update_time: Some(Time(now)),
        last_transition_time: Some(Time(now)),
    }
}

/// Why the request violates the signer's rules, if it does.
fn violation(signer: &str, parsed: &ParsedRequest) -> Option<String> {
    match signer {
        KUBELET_CLIENT => parsed.kubelet_client_violation(),
        KUBELET_SERVING => parsed.kubelet_serving_violation(),
        CLIENT => parsed.client_violation(),
        _ => None,
    }
}

impl CsrSigner {
    fn sign(
        &self,
        authority: &Authority,
        csr: &CertificateSigningRequest,
        now: Timestamp,
    ) -> Result<String, String> {
        let parsed = parse(csr)?;
        if let Some(why) = violation(&csr.spec.signer_name, &parsed) {
            return Err(why);
        }
        let life = csr.spec.expiration_seconds.map_or(self.duration, |s| {
            let asked = u64::try_from(s.max(MIN_VALIDITY_SECONDS)).unwrap_or(u64::MAX);
            Duration::from_secs(asked).min(self.duration)
        });
        let from = now.as_second().saturating_sub_unsigned(BACKDATE_SECONDS);
        let until = now.as_second().saturating_add_unsigned(life.as_secs()).min(authority.not_after);
        let (key_usages, extended) = usages(&parsed.usages)?;
        let mut params = CertificateParams::default();
        // `replace_subject` sets the subject. Without one, the alternative names must be marked as critical.
        if parsed.subject == subject::EMPTY {
            params.distinguished_name = DistinguishedName::new();
        }
        params.subject_alt_names = parsed.names;
        params.is_ca = IsCa::ExplicitNoCa;
        params.key_usages = key_usages;
        params.extended_key_usages = extended;
        params.use_authority_key_identifier_extension = true;
        params.not_before = rcgen::date_time_ymd(1970, 1, 1) + since_epoch(from);
        params.not_after = rcgen::date_time_ymd(1970, 1, 1) + since_epoch(until);
        let certificate = params.signed_by(&parsed.key, &authority.issuer).map_err(|e| e.to_string())?;
        let der = subject::replace_subject(certificate.der(), &parsed.subject, &authority.key)?;
        Ok(serve::pem::encode(&der))
    }
}

fn since_epoch(seconds: i64) -> Duration {
    Duration::from_secs(u64::try_from(seconds).unwrap_or(0))
}

type Usages = (Vec<KeyUsagePurpose>, Vec<ExtendedKeyUsagePurpose>);

/// Converts Kubernetes' usage names to X.509 key usages and extended key usages.
fn usages(names: &[String]) -> Result<Usages, String> {
    let (mut plain, mut extended) = Usages::default();
    for name in names {
        match name.as_str() {
            "signing" | "digital signature" => plain.push(KeyUsagePurpose::DigitalSignature),
            "content commitment" => plain.push(KeyUsagePurpose::ContentCommitment),
            "key encipherment" => plain.push(KeyUsagePurpose::KeyEncipherment),
            "key agreement" => plain.push(KeyUsagePurpose::KeyAgreement),
            "data encipherment" => plain.push(KeyUsagePurpose::DataEncipherment),
            "any" => extended.push(ExtendedKeyUsagePurpose::Any),
            "server auth" => extended.push(ExtendedKeyUsagePurpose::ServerAuth),
            "client auth" => extended.push(ExtendedKeyUsagePurpose::ClientAuth),
            "code signing" => extended.push(ExtendedKeyUsagePurpose::CodeSigning),
            "email protection" | "s/mime" => extended.push(ExtendedKeyUsagePurpose::EmailProtection),
            "timestamping" => extended.push(ExtendedKeyUsagePurpose::TimeStamping),
            "ocsp signing" => extended.push(ExtendedKeyUsagePurpose::OcspSigning),
            other => return Err(format!("unrecognized key usage: {other}")),
        }
    }
    plain.sort_by_key(|u| format!("{u:?}"));
    plain.dedup();
    Ok((plain, extended))
}
