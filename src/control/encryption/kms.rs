//! The KMS v2 provider: a plugin on a Unix socket encrypts a seed, and this crate derives a key per value
//! from it.
//!
//! Invariants:
//! - A seed is never logged or stored in plaintext.
//! - A value is readable as long as the plugin can decrypt its seed. Decrypted seeds are cached.

use crate::cipher::{Cipher, SEED_LEN};
use bytes::Bytes;
use prost::Message;
use sha2::{Digest, Sha256};
use std::{
    collections::{BTreeMap, HashMap},
    sync::Arc,
    time::{Duration, Instant},
};

use parking_lot::Mutex;
use tonic::{
    client::Grpc,
    transport::{Channel, Endpoint},
};
use tonic_prost::ProstCodec;

/// How long a seed may encrypt new values after the plugin's last successful status check.
const SEED_VALIDITY: Duration = Duration::from_secs(180);
/// Backoff after the plugin failed to decrypt a seed.
const DECRYPT_BACKOFF: Duration = Duration::from_secs(2);
/// Maximum number of cached seeds.
const MAX_CACHED_SEEDS: usize = 1000;
/// `encryptedDEKSourceType`: the source is a seed for HKDF.
const HKDF_SEED: i32 = 1;

/// An encrypted value as it is stored.
#[derive(Clone, PartialEq, Message)]
struct EncryptedObject {
    #[prost(bytes = "vec", tag = "1")]
    encrypted_data: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(bytes = "vec", tag = "3")]
    encrypted_dek_source: Vec<u8>,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: BTreeMap<String, Vec<u8>>,
    #[prost(int32, tag = "5")]
    encrypted_dek_source_type: i32,
}

#[derive(Clone, PartialEq, Message)]
struct StatusRequest {}

#[derive(Clone, PartialEq, Message)]
struct StatusResponse {
    #[prost(string, tag = "1")]
    version: String,
    #[prost(string, tag = "2")]
    healthz: String,
    #[prost(string, tag = "3")]
    key_id: String,
}

#[derive(Clone, PartialEq, Message)]
struct DecryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
    #[prost(string, tag = "3")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "4")]
    annotations: BTreeMap<String, Vec<u8>>,
}

#[derive(Clone, PartialEq, Message)]
struct DecryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
}

#[derive(Clone, PartialEq, Message)]
struct EncryptRequest {
    #[prost(bytes = "vec", tag = "1")]
    plaintext: Vec<u8>,
    #[prost(string, tag = "2")]
    uid: String,
}

#[derive(Clone, PartialEq, Message)]
struct EncryptResponse {
    #[prost(bytes = "vec", tag = "1")]
    ciphertext: Vec<u8>,
    #[prost(string, tag = "2")]
    key_id: String,
    #[prost(btree_map = "string, bytes", tag = "3")]
    annotations: BTreeMap<String, Vec<u8>>,
}

/// The seed used to encrypt new values.
#[derive(Clone)]
struct Seed {
    cipher: Arc<Cipher>,
    /// The stored object without its data, the same for all values.
    envelope: EncryptedObject,
    confirmed: Instant,
}

/// A client of one KMS plugin.
pub(crate) struct Plugin {
    name: String,
    prefix: Vec<u8>,
    timeout: Duration,
    channel: Channel,
    seed: Mutex<Option<Arc<Seed>>>,
    cached: Mutex<HashMap<[u8; 32], Arc<Cipher>>>,
    health: Mutex<Result<(), String>>,
    /// The time and error of the last failed decryption. During the backoff, other reads fail with it at once
    /// instead of each waiting for the timeout.
    failure: Mutex<Option<(Instant, String)>>,
}

impl Plugin {
    /// A client for the plugin at a Unix socket. Connects lazily.
    pub(crate) fn new(name: &str, endpoint: Endpoint, timeout: Duration) -> Self {
        // The authority that gRPC servers expect on a unix socket.
        let endpoint = endpoint.origin(http::Uri::from_static("http://localhost"));
        Self {
            name: name.to_owned(),
            prefix: format!("k8s:enc:kms:v2:{name}:").into(),
            timeout,
            channel: endpoint.connect_lazy(),
            seed: Mutex::default(),
            cached: Mutex::default(),
            health: Mutex::new(Err("not checked yet".into())),
            failure: Mutex::default(),
        }
    }

    pub(crate) fn prefix(&self) -> &[u8] {
        &self.prefix
    }

    /// The plugin's health as of the last [`Plugin::poll`].
    pub(crate) fn health(&self) -> Result<(), String> {
        self.health.lock().clone()
    }

    async fn call<Q, A>(&self, method: &'static str, request: Q) -> Result<A, String>
    where
        Q: Message + 'static,
        A: Message + Default + 'static,
    {
        let path = http::uri::PathAndQuery::from_static(method);
        let mut client = Grpc::new(self.channel.clone());
        let call = async {
            client.ready().await.map_err(|error| error.to_string())?;
            let answer =
                client.unary(tonic::Request::new(request), path, ProstCodec::<Q, A>::default()).await;
            answer.map(tonic::Response::into_inner).map_err(|status| status.message().to_owned())
        };
        let answer = tokio::time::timeout(self.timeout, call).await;
        let answer = answer.unwrap_or_else(|_| Err("the request timed out".into()));
        answer.map_err(|why| format!("KMS plug-in {:?}: {why}", self.name))
    }

    /// Checks the plugin's status, and generates a new seed if its key ID has changed.
    pub(crate) async fn poll(&self) {
        let result = self.refresh().await.map(drop);
        if let Err(why) = &result {
            tracing::warn!(why, "a KMS plugin for encryption at rest is unhealthy");
        }
        *self.health.lock() = result;
    }

    fn seed(&self) -> Option<Arc<Seed>> {
        self.seed.lock().clone()
    }

    async fn refresh(&self) -> Result<Arc<Seed>, String> {
        let status: StatusResponse = self.call("/v2.KeyManagementService/Status", StatusRequest {}).await?;
        let StatusResponse { version, healthz, key_id } = status;
        if !version.starts_with("v2") || healthz != "ok" || key_id.is_empty() {
            let name = &self.name;
            return Err(format!(
                "KMS plug-in {name:?}: expected version v2, healthz ok and a key ID, got {version:?}, {healthz:?} and {key_id:?}"
            ));
        }
        let seed = match self.seed().filter(|seed| seed.envelope.key_id == key_id) {
            Some(seed) => Seed { confirmed: Instant::now(), ..Seed::clone(&seed) },
            None => self.new_seed().await?,
        };
        let seed = Arc::new(seed);
        *self.seed.lock() = Some(seed.clone());
        Ok(seed)
    }

    /// Generates a seed and has the plugin encrypt it.
    async fn new_seed(&self) -> Result<Seed, String> {
        let seed: [u8; SEED_LEN] = rand::random();
        let uid = uuid::Uuid::new_v4().to_string();
        let request = EncryptRequest { plaintext: seed.to_vec(), uid };
        let answer: EncryptResponse = self.call("/v2.KeyManagementService/Encrypt", request).await?;
        let envelope = EncryptedObject {
            key_id: answer.key_id,
            encrypted_dek_source: answer.ciphertext,
            annotations: answer.annotations,
            encrypted_dek_source_type: HKDF_SEED,
            ..EncryptedObject::default()
        };
        let cipher = Arc::new(Cipher::Seeded(seed));
        self.cache_cipher(digest(&envelope), &cipher);
        Ok(Seed { cipher, envelope, confirmed: Instant::now() })
    }

    fn cache_cipher(&self, digest: [u8; 32], cipher: &Arc<Cipher>) {
        let mut cached = self.cached.lock();
        if cached.len() >= MAX_CACHED_SEEDS {
            cached.clear();
        }
        cached.insert(digest, cipher.clone());
    }

    /// Encrypts a value.
    pub(crate) async fn encrypt(&self, key: &[u8], value: &Bytes) -> Result<Vec<u8>, String> {
        let seed = match self.seed().filter(|seed| seed.confirmed.elapsed() < SEED_VALIDITY) {
            Some(seed) => seed,
            None => self.refresh().await?,
        };
        let encrypted_data = seed.cipher.encrypt(key, value)?;
        Ok(EncryptedObject { encrypted_data, ..seed.envelope.clone() }.encode_to_vec())
    }

    /// Decrypts a value. Also returns whether it is outdated, that is, not encrypted the way new values are.
    pub(crate) async fn decrypt(&self, key: &[u8], stored: &[u8]) -> Result<(Bytes, bool), String> {
        let object = EncryptedObject::decode(stored).map_err(|_| "the stored data is no EncryptedObject")?;
        let digest = digest(&object);
        let cached = self.cached.lock().get(&digest).cloned();
        let cipher = match cached {
            Some(cipher) => cipher,
            None => {
                let failure = || self.failure.lock();
                if let Some((_, why)) = failure().as_ref().filter(|(at, _)| at.elapsed() < DECRYPT_BACKOFF) {
                    return Err(why.clone());
                }
                let cipher = self.decrypt_dek(&object).await;
                *failure() = cipher.as_ref().err().map(|why| (Instant::now(), why.clone()));
                let cipher = Arc::new(cipher?);
                self.cache_cipher(digest, &cipher);
                cipher
            }
        };
        let value = cipher.decrypt(key, &object.encrypted_data)?;
        let is_other = self.seed().is_some_and(|seed| seed.envelope.key_id != object.key_id);
        let is_outdated = is_other || object.encrypted_dek_source_type != HKDF_SEED;
        Ok((value.into(), is_outdated))
    }

    /// Has the plugin decrypt an object's seed or key, and returns the resulting cipher.
    async fn decrypt_dek(&self, object: &EncryptedObject) -> Result<Cipher, String> {
        let request = DecryptRequest {
            ciphertext: object.encrypted_dek_source.clone(),
            uid: uuid::Uuid::new_v4().to_string(),
            key_id: object.key_id.clone(),
            annotations: object.annotations.clone(),
        };
        let answer: DecryptResponse = self.call("/v2.KeyManagementService/Decrypt", request).await?;
        let cipher = match object.encrypted_dek_source_type {
            HKDF_SEED => answer.plaintext.try_into().ok().map(Cipher::Seeded),
            _ => Cipher::aesgcm(&answer.plaintext),
        };
        cipher.ok_or_else(|| format!("KMS plug-in {:?}: the decrypted key has the wrong length", self.name))
    }
}

/// The identity of an encrypted seed: a hash of the stored object without its data.
fn digest(object: &EncryptedObject) -> [u8; 32] {
    let source = EncryptedObject { encrypted_data: Vec::new(), ..object.clone() };
    Sha256::digest(source.encode_to_vec()).into()
}
