//! PEM encoding of the private keys in kubeconfigs.

use aws_lc_rs::encoding::{AsDer, EcPrivateKeyRfc5915Der};
use aws_lc_rs::signature::{ECDSA_P256_SHA256_ASN1_SIGNING, EcdsaKeyPair};
use rcgen::{Error, KeyPair};

/// Converts a P-256 key from PKCS#8 to SEC1, the form that kubeadm writes. The fabric8 client for Java takes
/// every PKCS#8 key for an RSA key.
pub(super) fn to_sec1(pkcs8: &str) -> Result<String, Error> {
    let key = KeyPair::from_pem(pkcs8)?;
    let key = EcdsaKeyPair::from_pkcs8(&ECDSA_P256_SHA256_ASN1_SIGNING, key.serialized_der())
        .map_err(|_| Error::CouldNotParseKeyPair)?;
    let der: EcPrivateKeyRfc5915Der<'_> =
        key.private_key().as_der().map_err(|_| Error::CouldNotParseKeyPair)?;
    Ok(serve::pem::encode_as("EC PRIVATE KEY", der.as_ref()))
}
