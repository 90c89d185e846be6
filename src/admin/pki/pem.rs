//! PEM encoding of certificates and of the private keys in kubeconfigs.

use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use base64::{Engine, prelude::BASE64_STANDARD};
use rcgen::{Error, KeyPair};

pub(super) fn encode(label: &str, der: &[u8]) -> String {
    // 48 bytes make a line of 64 characters.
    let lines: String = der.chunks(48).map(|line| BASE64_STANDARD.encode(line) + "\n").collect();
    format!("-----BEGIN {label}-----\n{lines}-----END {label}-----\n")
}

/// Converts a P-256 key from PKCS#8 to SEC1, the form that kubeadm writes. The fabric8 client for Java takes
/// every PKCS#8 key for an RSA key.
pub(super) fn to_sec1(pkcs8: &str) -> Result<String, Error> {
    let key = KeyPair::from_pem(pkcs8)?;
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.serialized_der())
        .map_err(|_| Error::CouldNotParseKeyPair)?;
    let der: EcPrivateKeyRfc5915Der<'_> =
        key.private_key().as_der().map_err(|_| Error::CouldNotParseKeyPair)?;
    Ok(encode("EC PRIVATE KEY", der.as_ref()))
}
