//! The keys and certificates that the kubelet holds in memory for the `podCertificate` sources of pods.

use std::{collections::HashMap, sync::Arc};

use jiff::Timestamp;
use parking_lot::Mutex;

/// A private key and its chain of certificates, as PEM.
#[derive(Clone)]
pub(crate) struct Credential {
    pub(crate) key: String,
    pub(crate) chain: String,
}

#[derive(Default)]
pub(crate) struct Source {
    /// The newest credential, and the time to replace it.
    pub(crate) issued: Option<(Credential, Timestamp)>,
    /// The name and the key of the open request.
    pub(crate) open: Option<(String, String)>,
}

/// A pod's UID, the name of its volume, and the index of the source.
type Key = (String, String, usize);

/// The sources of all pods.
#[derive(Default)]
pub struct Certificates(Mutex<HashMap<Key, Arc<tokio::sync::Mutex<Source>>>>);

impl Certificates {
    /// The state of a pod's source, which is named by its volume and its index there.
    pub(crate) fn source(
        &self,
        pod: &str,
        (volume, index): (&str, usize),
    ) -> Arc<tokio::sync::Mutex<Source>> {
        self.0.lock().entry((pod.into(), volume.into(), index)).or_default().clone()
    }

    /// Drops the keys of a pod.
    pub(crate) fn forget(&self, pod: &str) {
        self.0.lock().retain(|(owner, ..), _| owner != pod);
    }
}
