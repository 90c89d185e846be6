//! Verifies a client certificate against one CA file. The TLS handshake has already verified it against all
//! CAs; this check distinguishes the client CA from the front proxy CA, and notices an expired certificate or
//! a replaced CA file during a long-lived connection.

use std::collections::HashMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use parking_lot::Mutex;
use rustls::RootCertStore;
use rustls::pki_types::UnixTime;
use rustls::server::WebPkiClientVerifier;
use rustls::server::danger::ClientCertVerifier;
use serve::Peer;

use super::Error;

/// How long a verification result and the CA file's modification time are cached.
const CACHE_TTL: Duration = Duration::from_secs(10);
/// Maximum number of cached results. A full cache is cleared.
const CACHE_SIZE: usize = 4096;

/// A CA bundle that is reloaded when its file changes.
pub(crate) struct Ca {
    path: PathBuf,
    state: Mutex<State>,
}

struct State {
    roots: Arc<RootCertStore>,
    verifier: Arc<dyn ClientCertVerifier>,
    stamp: Option<SystemTime>,
    checked: Instant,
    verdicts: HashMap<[u8; 32], (Instant, bool)>,
}

fn modified_at(path: &Path) -> Option<SystemTime> {
    std::fs::metadata(path).and_then(|meta| meta.modified()).ok()
}

fn load(path: &Path) -> Result<(Arc<RootCertStore>, Arc<dyn ClientCertVerifier>), serve::Error> {
    let roots = Arc::new(serve::pem::roots(path)?);
    let verifier = WebPkiClientVerifier::builder_with_provider(roots.clone(), serve::crypto::provider())
        .build()
        .map_err(|source| serve::Error::ClientCa { path: path.into(), source })?;
    Ok((roots, verifier))
}

impl Ca {
    /// Reads the file.
    pub(crate) fn new(path: &Path) -> Result<Self, Error> {
        let (roots, verifier) = load(path)?;
        let state = State {
            roots,
            verifier,
            stamp: modified_at(path),
            checked: Instant::now(),
            verdicts: HashMap::new(),
        };
        Ok(Self { path: path.into(), state: Mutex::new(state) })
    }

    /// Whether the peer's certificate chain is currently valid and signed by this CA.
    pub(crate) fn trusts(&self, peer: &Peer) -> bool {
        let Some(((leaf, intermediates), identity)) = peer.certificates.split_first().zip(peer.identity())
        else {
            return false;
        };
        let key = identity.fingerprint;
        let mut state = self.state.lock();
        self.refresh(&mut state);
        if let Some((at, verdict)) = state.verdicts.get(&key)
            && at.elapsed() < CACHE_TTL
        {
            return *verdict;
        }
        let verdict = state.verifier.verify_client_cert(leaf, intermediates, UnixTime::now()).is_ok();
        if state.verdicts.len() >= CACHE_SIZE {
            state.verdicts.clear();
        }
        state.verdicts.insert(key, (Instant::now(), verdict));
        verdict
    }

    fn refresh(&self, state: &mut State) {
        if state.checked.elapsed() < CACHE_TTL {
            return;
        }
        state.checked = Instant::now();
        let stamp = modified_at(&self.path);
        if stamp == state.stamp {
            return;
        }
        match load(&self.path) {
            Ok((roots, verifier)) => {
                (state.roots, state.verifier, state.stamp) = (roots, verifier, stamp);
                state.verdicts.clear();
            }
            Err(error) => tracing::warn!(
                error = &error as &dyn std::error::Error,
                "cannot reload the CA file, keeping the old CAs"
            ),
        }
    }

    fn roots(&self) -> Arc<RootCertStore> {
        self.state.lock().roots.clone()
    }

    /// Whether both bundles contain a CA with the same public key.
    pub(crate) fn shares_a_root_with(&self, other: &Ca) -> bool {
        let (own, others) = (self.roots(), other.roots());
        own.roots.iter().any(|root| {
            others.roots.iter().any(|other| other.subject_public_key_info == root.subject_public_key_info)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use rcgen::{BasicConstraints, CertificateParams, IsCa, Issuer, KeyPair};

    fn ca(name: &str) -> (String, Issuer<'static, KeyPair>) {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, name);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let certificate = params.self_signed(&key).unwrap();
        (certificate.pem(), Issuer::new(params, key))
    }

    fn leaf(issuer: &Issuer<'static, KeyPair>, valid_years: (i32, i32)) -> Peer {
        let mut params = CertificateParams::default();
        params.distinguished_name.push(rcgen::DnType::CommonName, "bob");
        params.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
        params.not_before = rcgen::date_time_ymd(valid_years.0, 1, 1);
        params.not_after = rcgen::date_time_ymd(valid_years.1, 1, 1);
        peer(vec![
            params
                .signed_by(&KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap(), issuer)
                .unwrap()
                .der()
                .clone(),
        ])
    }

    fn peer(chain: Vec<rustls::pki_types::CertificateDer<'static>>) -> Peer {
        Peer::new(([127, 0, 0, 1], 0).into(), chain)
    }

    #[test]
    fn only_valid_chains_of_the_configured_ca_are_trusted() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile();
        let (one_pem, one) = ca("one");
        let (two_pem, two) = ca("two");
        std::fs::write(folder.join("one"), one_pem).unwrap();
        std::fs::write(folder.join("two"), two_pem).unwrap();
        let ca_one = Ca::new(&folder.join("one")).unwrap();
        let ca_two = Ca::new(&folder.join("two")).unwrap();
        let good = leaf(&one, (2020, 2100));
        assert!(ca_one.trusts(&good));
        assert!(ca_one.trusts(&good), "the cached verdict");
        assert!(!ca_two.trusts(&good));
        assert!(!ca_one.trusts(&leaf(&two, (2020, 2100))));
        assert!(!ca_one.trusts(&leaf(&one, (2010, 2011))), "expired");
        assert!(!ca_one.trusts(&leaf(&one, (2099, 2100))), "not yet valid");
        assert!(!ca_one.trusts(&peer(Vec::new())));
        assert!(ca_one.shares_a_root_with(&ca_one));
        assert!(!ca_one.shares_a_root_with(&ca_two));
        std::fs::remove_dir_all(folder).unwrap();
    }

    fn tempfile() -> PathBuf {
        let folder = std::env::temp_dir().join(format!("trireme-authn-{}", uuid::Uuid::new_v4()));
        std::fs::create_dir_all(&folder).unwrap();
        folder
    }
}
