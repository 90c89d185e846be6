//! The ciphers for encryption at rest, with Kubernetes' storage formats. Errors never contain data.

use aws_lc_rs::{
    aead::{AES_128_GCM, AES_192_GCM, AES_256_GCM, Aad, LessSafeKey, NONCE_LEN, Nonce, UnboundKey},
    cipher::{
        AES_128, AES_192, AES_256, DecryptionContext, EncryptionContext, PaddedBlockDecryptingKey,
        PaddedBlockEncryptingKey, UnboundCipherKey,
    },
    hkdf::{HKDF_SHA256, KeyType, Prk},
    iv::FixedLength,
};
use crypto_secretbox::{AeadInPlace, KeyInit, XSalsa20Poly1305};

/// Length of an AES block and of the IV.
const BLOCK_LEN: usize = 16;
/// Lengths of secretbox's nonce and tag.
const SECRETBOX_NONCE_LEN: usize = 24;
const TAG_LEN: usize = 16;
/// Length of a seed, and of the HKDF `info` from which a value's AES-GCM key is derived.
pub(crate) const SEED_LEN: usize = 32;

/// A cipher with its key.
pub(crate) enum Cipher {
    /// AES-CBC with PKCS#7 padding: IV, ciphertext. The data is not authenticated.
    AesCbc(Box<PaddedBlockEncryptingKey>, Box<PaddedBlockDecryptingKey>),
    /// AES-GCM: nonce, ciphertext, tag. The value's store key is the additional authenticated data.
    AesGcm(LessSafeKey),
    /// NaCl's secretbox, XSalsa20 and Poly1305: nonce, tag, ciphertext.
    Secretbox(Box<XSalsa20Poly1305>),
    /// AES-GCM with a key per value, derived from this seed by HKDF: the random `info`, then the AES-GCM
    /// format.
    Seeded([u8; SEED_LEN]),
}

/// An encryption or decryption error, worded like those of Go's libraries.
pub(crate) type Failure = &'static str;

const AUTHENTICATION_FAILED: Failure = "cipher: message authentication failed";
const TOO_SHORT: Failure = "the stored data was shorter than the required size";
const ENCRYPTION_FAILED: Failure = "encryption failed";

impl Cipher {
    /// AES-CBC with a key of 16, 24 or 32 bytes.
    pub(crate) fn aescbc(key: &[u8]) -> Option<Self> {
        let algorithm = [(16, &AES_128), (24, &AES_192), (32, &AES_256)];
        let (_, algorithm) = algorithm.into_iter().find(|(length, _)| *length == key.len())?;
        let key = || UnboundCipherKey::new(algorithm, key).ok();
        let encrypting = PaddedBlockEncryptingKey::cbc_pkcs7(key()?).ok()?;
        let decrypting = PaddedBlockDecryptingKey::cbc_pkcs7(key()?).ok()?;
        Some(Self::AesCbc(Box::new(encrypting), Box::new(decrypting)))
    }

    /// AES-GCM with a key of 16, 24 or 32 bytes.
    pub(crate) fn aesgcm(key: &[u8]) -> Option<Self> {
        let algorithm = [(16, &AES_128_GCM), (24, &AES_192_GCM), (32, &AES_256_GCM)];
        let (_, algorithm) = algorithm.into_iter().find(|(length, _)| *length == key.len())?;
        UnboundKey::new(algorithm, key).ok().map(|key| Self::AesGcm(LessSafeKey::new(key)))
    }

    /// Secretbox with a key of 32 bytes.
    pub(crate) fn secretbox(key: &[u8]) -> Option<Self> {
        XSalsa20Poly1305::new_from_slice(key).ok().map(|cipher| Self::Secretbox(Box::new(cipher)))
    }

    /// Encrypts a value that is stored under `key`.
    pub(crate) fn encrypt(&self, key: &[u8], value: &[u8]) -> Result<Vec<u8>, Failure> {
        match self {
            Self::AesCbc(cipher, _) => {
                let iv: [u8; BLOCK_LEN] = rand::random();
                let mut data = value.to_vec();
                let context = EncryptionContext::Iv128(FixedLength::from(iv));
                cipher.less_safe_encrypt(&mut data, context).map_err(|_| ENCRYPTION_FAILED)?;
                Ok([&iv[..], &data[..]].concat())
            }
            Self::AesGcm(cipher) => {
                let nonce: [u8; NONCE_LEN] = rand::random();
                let mut data = value.to_vec();
                let unique = Nonce::assume_unique_for_key(nonce);
                cipher
                    .seal_in_place_append_tag(unique, Aad::from(key), &mut data)
                    .map_err(|_| ENCRYPTION_FAILED)?;
                Ok([&nonce[..], &data[..]].concat())
            }
            Self::Secretbox(cipher) => {
                let nonce: [u8; SECRETBOX_NONCE_LEN] = rand::random();
                let mut data = value.to_vec();
                let tag = cipher.encrypt_in_place_detached(&nonce.into(), b"", &mut data);
                Ok([&nonce[..], tag.map_err(|_| ENCRYPTION_FAILED)?.as_slice(), &data].concat())
            }
            Self::Seeded(seed) => {
                let info: [u8; SEED_LEN] = rand::random();
                Ok([&info[..], &expand(seed, &info)?.encrypt(key, value)?[..]].concat())
            }
        }
    }

    /// Decrypts the value that is stored under `key`.
    pub(crate) fn decrypt(&self, key: &[u8], stored: &[u8]) -> Result<Vec<u8>, Failure> {
        match self {
            Self::AesCbc(_, cipher) => {
                let (iv, data) = stored.split_first_chunk::<BLOCK_LEN>().ok_or(TOO_SHORT)?;
                if data.is_empty() || !data.len().is_multiple_of(BLOCK_LEN) {
                    return Err("the stored data is not a multiple of the block size");
                }
                let mut data = data.to_vec();
                let context = DecryptionContext::Iv128(FixedLength::from(iv));
                let length =
                    cipher.decrypt(&mut data, context).map_err(|_| "invalid padding on input")?.len();
                data.truncate(length);
                Ok(data)
            }
            Self::AesGcm(cipher) => {
                let (nonce, data) = stored.split_first_chunk::<NONCE_LEN>().ok_or(TOO_SHORT)?;
                let mut data = data.to_vec();
                let nonce = Nonce::assume_unique_for_key(*nonce);
                let length = cipher
                    .open_in_place(nonce, Aad::from(key), &mut data)
                    .map_err(|_| AUTHENTICATION_FAILED)?
                    .len();
                data.truncate(length);
                Ok(data)
            }
            Self::Secretbox(cipher) => {
                let (nonce, rest) = stored.split_first_chunk::<SECRETBOX_NONCE_LEN>().ok_or(TOO_SHORT)?;
                let (tag, data) = rest.split_first_chunk::<TAG_LEN>().ok_or(TOO_SHORT)?;
                let mut data = data.to_vec();
                let decrypted = cipher.decrypt_in_place_detached(nonce.into(), b"", &mut data, tag.into());
                decrypted.map(|()| data).map_err(|_| "output array was not 0 length")
            }
            Self::Seeded(seed) => {
                let (info, data) = stored.split_first_chunk::<SEED_LEN>().ok_or(TOO_SHORT)?;
                expand(seed, info)?.decrypt(key, data)
            }
        }
    }
}

struct KeyLength;

impl KeyType for KeyLength {
    fn len(&self) -> usize {
        SEED_LEN
    }
}

/// Derives the cipher for one value.
fn expand(seed: &[u8; SEED_LEN], info: &[u8; SEED_LEN]) -> Result<Cipher, Failure> {
    let mut key = [0; SEED_LEN];
    let prk = Prk::new_less_safe(HKDF_SHA256, seed);
    let filled = prk.expand(&[&info[..]], KeyLength).and_then(|okm| okm.fill(&mut key));
    filled.ok().and_then(|()| Cipher::aesgcm(&key)).ok_or(ENCRYPTION_FAILED)
}

#[cfg(test)]
mod tests {
    use super::*;
    use base64::{Engine, prelude::BASE64_STANDARD};

    /// The value `{"a":1}` under the store key `/registry/secrets/a/b`, encrypted by Python's cryptography
    /// and PyNaCl. The encryption key is the bytes 0, 1, 2 …; every byte of the nonce is 1.
    const TEST_VECTORS: &[(&str, &str)] = &[
        ("aescbc", "AQEBAQEBAQEBAQEBAQEBAbfeQ6tKnCCNQuHyuZhYYPI="),
        ("aesgcm", "AQEBAQEBAQEBAQEBDOGEF1K0FTIoRniaiDM/GGw9GiejhMQ="),
        ("secretbox", "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEB/nhJ1LZr1ZpGgbsohjMdBuKLYbKK8Q0="),
        (
            "seeded",
            "AQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQEBAQF/wWj52XWUy/5pav97Jv3FVLd4N3zs9Q==",
        ),
    ];

    fn ciphers() -> Vec<(&'static str, Cipher)> {
        let key: Vec<u8> = (0..32).collect();
        vec![
            ("aescbc", Cipher::aescbc(&key).unwrap()),
            ("aesgcm", Cipher::aesgcm(&key).unwrap()),
            ("secretbox", Cipher::secretbox(&key).unwrap()),
            ("seeded", Cipher::Seeded(key.try_into().unwrap())),
        ]
    }

    #[test]
    fn values_of_other_implementations_are_read() {
        let ciphers = ciphers();
        for (name, stored) in TEST_VECTORS {
            let (_, cipher) = ciphers.iter().find(|(own, _)| own == name).unwrap();
            let stored = BASE64_STANDARD.decode(stored).unwrap();
            assert_eq!(cipher.decrypt(b"/registry/secrets/a/b", &stored).unwrap(), br#"{"a":1}"#, "{name}");
        }
        assert_eq!(TEST_VECTORS.len(), ciphers.len());
    }

    #[test]
    fn encryption_round_trips() {
        for (name, cipher) in ciphers() {
            for value in [&b""[..], b"0123456789abcdef", &[7; 1000]] {
                let stored = cipher.encrypt(b"key", value).unwrap();
                assert_ne!(stored, cipher.encrypt(b"key", value).unwrap(), "{name}: nonces are random");
                assert_eq!(cipher.decrypt(b"key", &stored).unwrap(), value, "{name}");
                if name != "aescbc" {
                    let mut changed = stored.clone();
                    *changed.last_mut().unwrap() ^= 1;
                    assert!(cipher.decrypt(b"key", &changed).is_err(), "{name}");
                }
                let is_bound = matches!(name, "aesgcm" | "seeded");
                assert_eq!(
                    cipher.decrypt(b"other key", &stored).is_err(),
                    is_bound,
                    "{name}: moved to another key"
                );
                for length in 0..stored.len().min(60) {
                    let _ = cipher.decrypt(b"key", &stored[..length]);
                }
            }
        }
    }

    #[test]
    fn keys_have_the_right_length() {
        let check = |make: fn(&[u8]) -> Option<Cipher>, expect: &[usize]| {
            let taken: Vec<usize> = (0..40).filter(|length| make(&vec![1; *length]).is_some()).collect();
            assert_eq!(taken, expect);
        };
        check(Cipher::aescbc, &[16, 24, 32]);
        check(Cipher::aesgcm, &[16, 24, 32]);
        check(Cipher::secretbox, &[32]);
    }
}
