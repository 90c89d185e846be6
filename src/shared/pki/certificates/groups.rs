//! Certificates with several groups: one O attribute for each, as `openssl req -subj /CN=ada/O=one/O=two`
//! writes them.
//!
//! rcgen supports only one value per attribute type. The groups are therefore appended to the subject of
//! rcgen's certificate, which is then signed again. All other fields stay byte for byte the same.

use rcgen::{Error, SigningKey};
use x509_parser::asn1_rs::{Any, FromDer};

/// DER tags.
const BIT_STRING: u8 = 0x03;
const UTF8_STRING: u8 = 0x0c;
const SEQUENCE: u8 = 0x30;
const SET: u8 = 0x31;
/// The object identifier of O, 2.5.4.10, in DER.
const ORGANIZATION: [u8; 5] = [0x06, 0x03, 0x55, 0x04, 0x0a];
/// The index of the subject in a version 3 `TBSCertificate` (RFC 5280, section 4.1).
const SUBJECT: usize = 5;

/// Adds `groups` to the subject of a DER certificate, signs it again with `key`, and returns it as PEM.
pub(super) fn with_groups(
    certificate: &[u8],
    groups: &[String],
    key: &impl SigningKey,
) -> Result<String, Error> {
    let [signed, algorithm, _] = parts(certificate)?[..] else { return Err(Error::CouldNotParseCertificate) };
    let mut fields = parts(signed)?;
    let mut names = parts(fields.get(SUBJECT).ok_or(Error::CouldNotParseCertificate)?)?.concat();
    for group in groups {
        let attribute = [&ORGANIZATION[..], &element(UTF8_STRING, group.as_bytes())].concat();
        names.extend(element(SET, &element(SEQUENCE, &attribute)));
    }
    let subject = element(SEQUENCE, &names);
    fields[SUBJECT] = &subject;
    let signed = element(SEQUENCE, &fields.concat());
    // A bit string begins with the number of its unused bits.
    let signature = element(BIT_STRING, &[&[0][..], &key.sign(&signed)?].concat());
    Ok(serve::pem::encode(&element(SEQUENCE, &[&signed[..], algorithm, &signature].concat())))
}

/// The elements of a sequence, each with its tag and length.
fn parts(sequence: &[u8]) -> Result<Vec<&[u8]>, Error> {
    let read = |bytes| Any::from_der(bytes).map_err(|_| Error::CouldNotParseCertificate);
    let (mut rest, mut found) = (read(sequence)?.1.data, Vec::new());
    while !rest.is_empty() {
        let (after, _) = read(rest)?;
        found.push(&rest[..rest.len() - after.len()]);
        rest = after;
    }
    Ok(found)
}

/// Encodes tag, length and contents. A length of 128 or more uses the long form, which is prefixed with its
/// size in bytes.
fn element(tag: u8, contents: &[u8]) -> Vec<u8> {
    let digits: Vec<u8> = contents.len().to_be_bytes().into_iter().skip_while(|byte| *byte == 0).collect();
    match u8::try_from(contents.len()) {
        Ok(short @ ..0x80) => [&[tag, short][..], contents].concat(),
        _ => [&[tag, 0x80 | digits.len() as u8][..], &digits, contents].concat(),
    }
}
