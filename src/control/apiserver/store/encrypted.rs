//! A wrapper around the store that applies the crate `encryption` to every value: callers see only plaintext
//! in canonical form, and the store sees only the providers' output.

use super::{Done, KeyValue, Kv, KvError, KvResult, Op, OpResult, Page, Range, Txn, WatchStream, Watched};
use crate::{blocking, flags::reload::Configured};
use encryption::Encryption;
use futures::StreamExt;
use std::{path::Path, pin::pin, sync::Arc};

/// Wraps a store so that its values are encrypted, if that is configured, and are read in canonical form.
pub(crate) fn wrap(encryption: Option<Arc<Encryption>>, kv: Arc<dyn Kv>) -> Arc<dyn Kv> {
    Arc::new(Encrypted { kv, encryption })
}

async fn read(encryption: Option<&Encryption>, kvs: Vec<&mut KeyValue>) {
    let is_long = encryption.is_some() && blocking::is_long(kvs.iter().map(|kv| kv.value.len()));
    let all = async {
        for kv in kvs {
            kv.form = encryption::read(encryption, &kv.key, &mut kv.value).await;
        }
    };
    blocking::poll(is_long, pin!(all)).await;
}

struct Encrypted {
    kv: Arc<dyn Kv>,
    encryption: Option<Arc<Encryption>>,
}

#[async_trait::async_trait]
impl Kv for Encrypted {
    async fn range(&self, range: Range) -> KvResult<Page> {
        let has_values = !range.keys_only && !range.count_only;
        let mut page = self.kv.range(range).await?;
        if has_values {
            read(self.encryption.as_deref(), page.kvs.iter_mut().collect()).await;
        }
        Ok(page)
    }

    async fn range_as_stored(&self, range: Range) -> KvResult<Page> {
        self.kv.range(range).await
    }

    async fn decrypt(&self, kv: &mut KeyValue) {
        read(self.encryption.as_deref(), vec![kv]).await;
    }

    async fn revision(&self, key: &str) -> KvResult<u64> {
        self.kv.revision(key).await
    }

    async fn txn(&self, mut txn: Txn) -> KvResult<Done> {
        for op in txn.then.iter_mut().chain(&mut txn.otherwise) {
            if let (Op::Put { key, value, .. }, Some(encryption)) = (op, &self.encryption) {
                let is_long = value.len() > blocking::MAX_INLINE_BYTES;
                let encrypted = pin!(encryption.encrypt(key, std::mem::take(value)));
                *value = blocking::poll(is_long, encrypted).await.map_err(KvError::Encryption)?;
            }
        }
        let mut done = self.kv.txn(txn).await?;
        for result in &mut done.results {
            if let OpResult::Get(Some(kv)) = result {
                self.decrypt(kv).await;
            }
        }
        Ok(done)
    }

    async fn watch(&self, prefix: &str, from: u64) -> KvResult<WatchStream> {
        let encryption = self.encryption.clone();
        let watch = self.kv.watch(prefix, from).await?.then(move |mut message| {
            let encryption = encryption.clone();
            async move {
                if let Ok(Watched::Events(events)) = &mut message {
                    let kvs = events.iter_mut().filter_map(|event| event.value.as_mut()).collect();
                    read(encryption.as_deref(), kvs).await;
                }
                message
            }
        });
        Ok(watch.boxed())
    }

    fn silent_members(&self) -> Option<Vec<std::net::IpAddr>> {
        self.kv.silent_members()
    }

    async fn request_progress(&self) {
        self.kv.request_progress().await;
    }

    async fn lease_grant(&self, ttl: i64) -> KvResult<i64> {
        self.kv.lease_grant(ttl).await
    }

    async fn lease_keep_alive(&self, id: i64) -> KvResult<i64> {
        self.kv.lease_keep_alive(id).await
    }

    async fn lease_revoke(&self, id: i64) -> KvResult<()> {
        self.kv.lease_revoke(id).await
    }

    async fn compact(&self, revision: u64) -> KvResult<()> {
        self.kv.compact(revision).await
    }

    fn may_be_outdated(&self, key: &str) -> bool {
        self.encryption.as_ref().is_some_and(|encryption| encryption.covers(key))
    }
}

#[async_trait::async_trait]
impl Configured for Encryption {
    fn file(&self) -> Option<&Path> {
        Some(self.path())
    }

    async fn load(&self, path: &Path) -> Result<(), String> {
        self.reload(path).map_err(|error| error.to_string())
    }
}
