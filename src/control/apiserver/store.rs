//! The interface to the store: keys, revisions and bytes, as in etcd v3. Objects are handled by `registry`.
//!
//! Invariants:
//! - A transaction is atomic, and its compares are evaluated against the latest state.
//! - A range without a revision is linearizable.
//! - A watch delivers every change after its start revision once, in revision order, or ends with an error.
//! - A write with an unknown outcome is reported as [`KvError::Unknown`] and never retried automatically.

mod batch;
mod client;
mod dial;
pub(crate) mod encrypted;
pub(crate) mod epoch;
mod failure;
pub(crate) mod fence;
pub(crate) mod keys;
mod link;
mod members;
pub mod memory;
mod patience;
pub(crate) mod reserve;
mod streams;
mod wire;

use api::Object;
use api::meta::phrase::Phrase;
use bytes::Bytes;
use futures::stream::BoxStream;

pub(crate) use batch::Batches;
pub use client::Etcd;
pub use dial::{EtcdConfig, SetupError};
pub use encryption::Form;

/// One key with its value, as stored.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct KeyValue {
    /// The full key.
    pub key: String,
    /// The value, which does not pin a larger buffer in memory. Empty for a keys-only range.
    pub value: Bytes,
    /// Revision of the last change.
    pub mod_revision: u64,
    /// Number of changes since the key was created, starting at 1.
    pub version: u64,
    /// ID of the lease that the key is attached to, 0 for none.
    pub lease: i64,
    /// The encryption state of the stored value.
    pub form: Form,
}

impl KeyValue {
    /// Parses the value as an object. The error says why it is none.
    pub(crate) fn object(&self) -> Result<Object, String> {
        let object =
            Object::from_slice(&self.value).map_err(|why| format!("it is not a JSON object: {why}"))?;
        if object.name().is_empty() { Err("it has no metadata.name".into()) } else { Ok(object) }
    }

    /// Whether the value is still encrypted. It may become readable once its key or KMS plugin is available.
    pub(crate) fn is_encrypted(&self) -> bool {
        self.value.starts_with(encryption::ENCRYPTED_PREFIX)
    }
}

/// A condition of a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Compare {
    /// The key's last change is exactly this revision; 0 means that the key does not exist.
    ModRevision {
        /// The key.
        key: String,
        /// The revision.
        revision: u64,
    },
    /// The key exists and has exactly this value.
    Value {
        /// The key.
        key: String,
        /// The bytes.
        value: Bytes,
    },
}

/// An operation in a transaction.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Op {
    /// Writes a key.
    Put {
        /// The key.
        key: String,
        /// The bytes.
        value: Bytes,
        /// ID of the lease to attach the key to, 0 for none.
        lease: i64,
    },
    /// Deletes a key; deleting an absent key changes nothing.
    Delete {
        /// The key.
        key: String,
    },
    /// Reads a key.
    Get {
        /// The key.
        key: String,
    },
}

/// A transaction: runs `then` if all compares succeed, and `otherwise` if not.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Txn {
    /// The conditions.
    pub compare: Vec<Compare>,
    /// Operations to run if all compares succeed.
    pub then: Vec<Op>,
    /// Operations to run if a compare fails.
    pub otherwise: Vec<Op>,
}

/// Compares and operations that join an object's own transaction (allocations, epochs).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Extra {
    /// Additional compares. If one fails, the whole write is retried from the start.
    pub compare: Vec<Compare>,
    /// Operations that commit together with the object's write.
    pub then: Vec<Op>,
}

/// The result of one [`Op`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum OpResult {
    /// A key was written.
    Put,
    /// The number of deleted keys (0 or 1).
    Delete(u64),
    /// The key that was read, if it exists.
    Get(Option<KeyValue>),
}

/// The response to a [`Txn`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Done {
    /// Whether all compares succeeded.
    pub succeeded: bool,
    /// The store's revision after the transaction.
    pub revision: u64,
    /// One result per operation of the branch that ran.
    pub results: Vec<OpResult>,
}

/// A read of one key or of a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Range {
    /// The key, or the first key of the range.
    pub key: String,
    /// One past the last key; `None` reads the single key.
    pub end: Option<String>,
    /// Maximum number of keys to return, 0 for no limit.
    pub limit: u64,
    /// Ends the page after the value with which it reaches this size, 0 for no limit. etcd ignores it.
    pub max_bytes: u64,
    /// Revision to read at, 0 for the latest (linearizable).
    pub revision: u64,
    /// Return only the number of keys.
    pub count_only: bool,
    /// Return the keys without their values.
    pub keys_only: bool,
}

impl Range {
    /// The most keys in a page.
    pub(crate) const PAGE_KEYS: u64 = 1000;
    const PAGE_BYTES: u64 = 4 << 20;

    /// The first page of the keys with a prefix.
    pub(crate) fn page(prefix: &str) -> Self {
        let end = Some(prefix_end(prefix));
        Self {
            key: prefix.into(),
            end,
            limit: Self::PAGE_KEYS,
            max_bytes: Self::PAGE_BYTES,
            ..Self::default()
        }
    }

    /// The cheapest linearizable read.
    fn count(key: &str) -> Self {
        Self { key: key.into(), count_only: true, ..Self::default() }
    }
}

/// The response to a [`Range`].
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Page {
    /// The keys in order.
    pub kvs: Vec<KeyValue>,
    /// Whether the range has more keys than the limits allowed.
    pub more: bool,
    /// How many keys the whole range has.
    pub count: u64,
    /// The store's revision at the time of the read.
    pub revision: u64,
}

/// A change that a watch reports.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// `None` for a deletion, the new state otherwise.
    pub value: Option<KeyValue>,
    /// The key.
    pub key: String,
    /// Revision of the change.
    pub revision: u64,
}

/// A message on a watch.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Watched {
    /// Changes, in revision order; all changes of one revision are in one batch.
    Events(Vec<Event>),
    /// Everything up to this revision has been reported.
    Progress(u64),
}

/// A watch stream. It ends after its first error.
pub type WatchStream = BoxStream<'static, Result<Watched, KvError>>;

/// Why a request to the store failed.
#[derive(Clone, Debug, thiserror::Error)]
pub enum KvError {
    /// The request had no effect, so a retry is safe.
    #[error("the store is not available: {0}")]
    Unavailable(String),
    /// A write was sent and its outcome is not known.
    #[error("the outcome of the write to the store is unknown: {0}")]
    Unknown(String),
    /// The requested revision has been compacted. Holds the oldest available revision, or 0 if unknown.
    #[error("the requested revision has been compacted")]
    Compacted(u64),
    /// The requested revision is newer than the store's.
    #[error("the requested revision is a future revision")]
    Future,
    /// A value cannot be encrypted.
    #[error("{0}")]
    Encryption(String),
    /// The store refuses to grow: its disks are full, or its quota is exceeded. Clients recognize etcd's message.
    #[error(
        "the store has no space left and refuses writes that add data ({}): \
         scale down what fills it and delete objects, or raise the store's --quota-backend-bytes; if the masters' \
         disks are full, free space there. Writes then resume by themselves, except on etcd, which needs etcdctl \
         defrag and etcdctl alarm disarm",
        Phrase::StoreFull
    )]
    NoSpace,
    /// The request exceeds the store's `--max-request-bytes`. Clients recognize etcd's message.
    #[error("etcdserver: request is too large")]
    TooLarge,
    /// The store rejected the request, for example because its lease does not exist.
    #[error("the store refused the request: {0}")]
    Refused(String),
}

/// The result of a request to the store.
pub type KvResult<T> = Result<T, KvError>;

/// A key-value store with etcd v3 semantics.
#[async_trait::async_trait]
pub trait Kv: Send + Sync + 'static {
    /// Reads a key or a range of keys.
    async fn range(&self, range: Range) -> KvResult<Page>;
    /// Like [`Kv::range`], but each value needs [`Kv::decrypt`] before it is used.
    async fn range_as_stored(&self, range: Range) -> KvResult<Page> {
        self.range(range).await
    }
    /// Decrypts a value of [`Kv::range_as_stored`].
    async fn decrypt(&self, _kv: &mut KeyValue) {}
    /// Returns a revision that includes every write acknowledged before the call. An implementation that
    /// needs a read for this reads `key`.
    async fn revision(&self, key: &str) -> KvResult<u64> {
        self.range(Range::count(key)).await.map(|page| page.revision)
    }
    /// Runs a transaction atomically.
    async fn txn(&self, txn: Txn) -> KvResult<Done>;
    /// Watches all keys with a prefix, starting at revision `from` (inclusive; 0 means now).
    async fn watch(&self, prefix: &str, from: u64) -> KvResult<WatchStream>;
    /// Requests a [`Watched::Progress`] notification on all open watches. Best effort.
    async fn request_progress(&self);
    /// Grants a lease that expires after `ttl` seconds without a keep-alive.
    async fn lease_grant(&self, ttl: i64) -> KvResult<i64>;
    /// Renews a lease and returns its TTL in seconds, or `Refused` if the lease no longer exists.
    async fn lease_keep_alive(&self, id: i64) -> KvResult<i64>;
    /// Revokes a lease and deletes its keys.
    async fn lease_revoke(&self, id: i64) -> KvResult<()>;
    /// Discards the history before a revision.
    async fn compact(&self, revision: u64) -> KvResult<()>;
    /// The addresses of the members that the store's leader does not hear, if it runs in this process.
    fn silent_members(&self) -> Option<Vec<std::net::IpAddr>> {
        None
    }
    /// Whether the stored value of this key may have another [`Form`] than a new write would.
    fn may_be_outdated(&self, _key: &str) -> bool {
        false
    }
}

/// One past the last key that starts with the prefix.
pub fn prefix_end(prefix: &str) -> String {
    let mut end = prefix.to_string();
    // Keys are printable ASCII; the successor of the last character stays ASCII.
    match end.pop() {
        Some(last) => end.push(char::from_u32(last as u32 + 1).unwrap_or(char::MAX)),
        None => end.push(char::MAX),
    }
    end
}

/// Reads one key, linearizably.
pub async fn get(kv: &dyn Kv, key: &str) -> KvResult<(Option<KeyValue>, u64)> {
    let page = kv.range(Range { key: key.to_string(), ..Range::default() }).await?;
    Ok((page.kvs.into_iter().next(), page.revision))
}

impl From<KvError> for api::meta::status::Status {
    fn from(error: KvError) -> Self {
        use api::meta::status::Status;
        match error {
            KvError::Unavailable(why) => {
                Status::service_unavailable(format!("the store is not available: {why}"))
            }
            KvError::Unknown(_) => {
                Status::timeout("the store did not answer in time, the write may or may not have happened", 0)
            }
            KvError::Compacted(_) => Status::expired("The provided resource version is too old"),
            KvError::Future => Status::timeout("Too large resource version", 1),
            KvError::Encryption(why) => Status::internal(why),
            KvError::NoSpace => Status::internal(KvError::NoSpace.to_string()),
            KvError::TooLarge => Status::too_large(KvError::TooLarge.to_string()),
            KvError::Refused(why) => Status::internal(format!("the store refused the request: {why}")),
        }
    }
}
