//! Preserves the requested subject of a certificate. `rcgen` supports only one organization per name, but Kubernetes
//! uses one for each group.

use rcgen::{KeyPair, SigningKey};
use x509_parser::prelude::{FromDer, X509Certificate};

const SEQUENCE: u8 = 0x30;
const BIT_STRING: u8 = 0x03;
/// A subject without attributes, in DER.
pub(super) const EMPTY: [u8; 2] = [SEQUENCE, 0];

/// Replaces the subject of `certificate` with `subject` (both DER), and signs the result with the CA's `key`.
pub(super) fn replace_subject(certificate: &[u8], subject: &[u8], key: &KeyPair) -> Result<Vec<u8>, String> {
    let broken = |_| "cannot parse the newly issued certificate".to_owned();
    let (_, parsed) = X509Certificate::from_der(certificate).map_err(broken)?;
    let (body, old) = (parsed.tbs_certificate.as_ref(), parsed.subject().as_raw());
    let (header, _) = lengths(body);
    let at = offset(body, old);
    let content = [&body[header..at], subject, &body[at + old.len()..]].concat();
    let body_end = offset(certificate, body) + body.len();
    let algorithm = &certificate[body_end..];
    let (start, length) = lengths(algorithm);
    let body = element(SEQUENCE, &content);
    let signature = key.sign(&body).map_err(|error| error.to_string())?;
    // The leading 0 of a BIT STRING is the number of unused bits in its last byte.
    let signature = element(BIT_STRING, &[&[0], &signature[..]].concat());
    Ok(element(SEQUENCE, &[&body, &algorithm[..start + length], &signature].concat()))
}

/// Where `part`, a slice of `whole`, begins.
fn offset(whole: &[u8], part: &[u8]) -> usize {
    part.as_ptr() as usize - whole.as_ptr() as usize
}

/// The lengths of a DER element's header and of its content.
fn lengths(element: &[u8]) -> (usize, usize) {
    let first = usize::from(element[1]);
    if first < 0x80 {
        return (2, first);
    }
    let count = first & 0x7f;
    (2 + count, element[2..2 + count].iter().fold(0, |length, byte| length << 8 | usize::from(*byte)))
}

/// Encodes a DER element.
fn element(tag: u8, content: &[u8]) -> Vec<u8> {
    let length = content.len().to_be_bytes();
    let digits = &length[length.iter().take_while(|byte| **byte == 0).count()..];
    let mut element = vec![tag];
    match content.len() {
        short @ 0..0x80 => element.extend(u8::try_from(short)),
        _ => {
            element.extend(u8::try_from(0x80 | digits.len()));
            element.extend(digits);
        }
    }
    element.extend(content);
    element
}
