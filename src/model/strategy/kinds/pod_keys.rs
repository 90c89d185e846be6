//! The public key of a PodCertificateRequest, and the proof that the node has its private key.

use api::meta::field::{FieldError, Path};
use aws_lc_rs::signature::{
    ECDSA_P256_SHA256_ASN1, ECDSA_P384_SHA256_ASN1, ECDSA_P521_SHA256_ASN1, ECDSA_P521_SHA512_ASN1, ED25519,
    RSA_PSS_2048_8192_SHA256, RsaParameters, RsaPssSaltLength, UnparsedPublicKey, VerificationAlgorithm,
};
use base64::{Engine, prelude::BASE64_STANDARD};
use serde_json::{Map, Value};
use x509_parser::{
    oid_registry::{OID_EC_P256, OID_NIST_EC_P384, OID_NIST_EC_P521, OID_SIG_ED25519},
    prelude::{FromDer, SubjectPublicKeyInfo, X509CertificationRequest},
    public_key::PublicKey,
};

use crate::rules::text;

const STUB: &str = "stubPKCS10Request";
/// The fields with which a request in `v1beta1` may replace the stub.
const KEY: &str = "pkixPublicKey";
const PROOF: &str = "proofOfPossession";

const OTHER_TYPE: &str =
    "the key must be one of RSA3072, RSA4096, ECDSAP256, ECDSAP384, ECDSAP521 or ED25519";
const OTHER_KEY: &str = "the signature does not match the public key";

/// Go's signatures have the longest salt by default.
const RSA_PSS_LONGEST_SALT: RsaParameters =
    RSA_PSS_2048_8192_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);

#[derive(Clone, Copy)]
enum KeyType {
    Rsa,
    P256,
    P384,
    P521,
    Ed25519,
}

impl KeyType {
    /// `None` if pods may not have such a key.
    fn of(key: &SubjectPublicKeyInfo) -> Option<Self> {
        let curve = key.algorithm.parameters.as_ref().and_then(|any| any.as_oid().ok());
        match key.parsed() {
            Ok(PublicKey::RSA(rsa)) if matches!(rsa.key_size(), 3072 | 4096) => Some(Self::Rsa),
            _ if curve == Some(OID_EC_P256) => Some(Self::P256),
            _ if curve == Some(OID_NIST_EC_P384) => Some(Self::P384),
            _ if curve == Some(OID_NIST_EC_P521) => Some(Self::P521),
            _ if key.algorithm.algorithm == OID_SIG_ED25519 => Some(Self::Ed25519),
            _ => None,
        }
    }

    fn proof_algorithms(self) -> &'static [&'static dyn VerificationAlgorithm] {
        match self {
            Self::Rsa => &[&RSA_PSS_LONGEST_SALT, &RSA_PSS_2048_8192_SHA256],
            Self::P256 => &[&ECDSA_P256_SHA256_ASN1],
            Self::P384 => &[&ECDSA_P384_SHA256_ASN1],
            Self::P521 => &[&ECDSA_P521_SHA256_ASN1],
            Self::Ed25519 => &[&ED25519],
        }
    }
}

/// Checks the type of the key, and that the requester has its private key.
pub(super) fn check(spec: &Map<String, Value>, path: &Path, errors: &mut Vec<FieldError>) {
    let [stub, key, proof] = [STUB, KEY, PROOF].map(|field| bytes(spec, field));
    let invalid = |(field, why)| FieldError::invalid(&path.child(field), "<value omitted>", why);
    errors.extend(match (stub.is_empty(), key.is_empty()) {
        (true, true) => Some(FieldError::required(&path.child(STUB), "")),
        (false, true) => check_stub(&stub).err().map(|why| invalid((STUB, why))),
        (true, false) => check_proof(&key, text(spec, "podUID"), &proof).err().map(invalid),
        (false, false) => {
            Some(FieldError::forbidden(&path.child(STUB), format!("may not be set together with {KEY}")))
        }
    });
}

/// The public key, as a SubjectPublicKeyInfo.
pub(super) fn requested(spec: &Map<String, Value>) -> Vec<u8> {
    match X509CertificationRequest::from_der(&bytes(spec, STUB)) {
        Ok((_, stub)) => stub.certification_request_info.subject_pki.raw.to_vec(),
        Err(_) => bytes(spec, KEY),
    }
}

fn bytes(spec: &Map<String, Value>, field: &str) -> Vec<u8> {
    BASE64_STANDARD.decode(text(spec, field)).unwrap_or_default()
}

fn check_stub(der: &[u8]) -> Result<(), &'static str> {
    let (_, stub) =
        X509CertificationRequest::from_der(der).map_err(|_| "not a PKCS#10 certificate request")?;
    let info = &stub.certification_request_info;
    let is_signed = match KeyType::of(&info.subject_pki).ok_or(OTHER_TYPE)? {
        // The parser cannot verify signatures on this curve.
        KeyType::P521 => {
            has_signed(&info.subject_pki, &ECDSA_P521_SHA512_ASN1, info.raw, &stub.signature_value.data)
        }
        _ => stub.verify_signature().is_ok(),
    };
    is_signed.then_some(()).ok_or(OTHER_KEY)
}

/// The proof is a signature of the pod's UID. `Err` has the wrong field, and the reason.
fn check_proof(key: &[u8], uid: &str, proof: &[u8]) -> Result<(), (&'static str, &'static str)> {
    let Ok((&[], key)) = SubjectPublicKeyInfo::from_der(key) else {
        return Err((KEY, "not a public key in the PKIX format"));
    };
    let algorithms = KeyType::of(&key).ok_or((KEY, OTHER_TYPE))?.proof_algorithms();
    let is_signed = algorithms.iter().any(|algorithm| has_signed(&key, *algorithm, uid.as_bytes(), proof));
    is_signed.then_some(()).ok_or((PROOF, OTHER_KEY))
}

fn has_signed(
    key: &SubjectPublicKeyInfo,
    algorithm: &'static dyn VerificationAlgorithm,
    message: &[u8],
    signature: &[u8],
) -> bool {
    UnparsedPublicKey::new(algorithm, &key.subject_public_key.data).verify(message, signature).is_ok()
}

#[cfg(test)]
pub(super) mod tests {
    use aws_lc_rs::{
        rand::SystemRandom,
        signature::{RSA_PSS_SHA256, RsaKeyPair, RsaSignatureEncoding},
    };
    use rcgen::{CertificateParams, KeyPair, PublicKeyData, RsaKeySize, SigningKey};
    use serde_json::json;

    use super::*;

    pub(crate) fn stub_of(key: &KeyPair) -> Vec<u8> {
        CertificateParams::default().serialize_request(key).unwrap().der().to_vec()
    }

    fn rsa(size: RsaKeySize) -> KeyPair {
        KeyPair::generate_rsa_for(&rcgen::PKCS_RSA_SHA256, size).unwrap()
    }

    #[test]
    fn a_stub_proves_a_key_of_an_allowed_type() {
        let algorithms = [
            &rcgen::PKCS_ECDSA_P256_SHA256,
            &rcgen::PKCS_ECDSA_P384_SHA384,
            &rcgen::PKCS_ECDSA_P521_SHA512,
            &rcgen::PKCS_ED25519,
        ];
        let keys = algorithms.map(|one| KeyPair::generate_for(one).unwrap());
        for key in keys.into_iter().chain([rsa(RsaKeySize::_3072)]) {
            let mut der = stub_of(&key);
            assert_eq!(check_stub(&der), Ok(()), "{:?}", key.algorithm());
            *der.last_mut().unwrap() ^= 1;
            assert_eq!(check_stub(&der), Err(OTHER_KEY));
        }
        assert_eq!(check_stub(&stub_of(&rsa(RsaKeySize::_2048))), Err(OTHER_TYPE));
        assert!(check_stub(b"text").is_err());
    }

    /// The refused field, as Kubernetes 1.34 names it for the same request.
    fn refused(key: &[u8], uid: &str, proof: &[u8]) -> String {
        let spec =
            json!({KEY: BASE64_STANDARD.encode(key), PROOF: BASE64_STANDARD.encode(proof), "podUID": uid});
        let mut errors = Vec::new();
        check(spec.as_object().unwrap(), &Path::new("spec"), &mut errors);
        errors.into_iter().map(|error| error.field).collect()
    }

    #[test]
    fn a_proof_is_a_signature_of_the_pods_uid() {
        let algorithms =
            [&rcgen::PKCS_ECDSA_P256_SHA256, &rcgen::PKCS_ECDSA_P521_SHA256, &rcgen::PKCS_ED25519];
        for key in algorithms.map(|one| KeyPair::generate_for(one).unwrap()) {
            let (public, proof) = (key.subject_public_key_info(), key.sign(b"uid").unwrap());
            assert_eq!(refused(&public, "uid", &proof), "", "{:?}", key.algorithm());
            assert_eq!(refused(&public, "other", &proof), "spec.proofOfPossession");
            assert_eq!(refused(&public, "uid", b""), "spec.proofOfPossession");
        }
        assert_eq!(refused(b"text", "uid", b"text"), "spec.pkixPublicKey");
        let short = rsa(RsaKeySize::_2048).subject_public_key_info();
        assert_eq!(refused(&short, "uid", b"text"), "spec.pkixPublicKey");
    }

    #[test]
    fn a_proof_with_rsa_has_either_usual_salt() {
        const LONGEST_SALT: RsaSignatureEncoding = RSA_PSS_SHA256.with_pss_salt_length(RsaPssSaltLength::Max);
        let key = rsa(RsaKeySize::_3072);
        let (public, private) =
            (key.subject_public_key_info(), RsaKeyPair::from_pkcs8(key.serialized_der()).unwrap());
        for encoding in [&RSA_PSS_SHA256, &LONGEST_SALT] {
            let mut proof = vec![0; private.public_modulus_len()];
            private.sign(encoding, &SystemRandom::new(), b"uid", &mut proof).unwrap();
            assert_eq!(refused(&public, "uid", &proof), "");
            assert_eq!(refused(&public, "other", &proof), "spec.proofOfPossession");
        }
    }
}
