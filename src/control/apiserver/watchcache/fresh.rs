//! Fetches the store's latest revision. One request to the store serves all readers that were waiting when it
//! was sent.

use crate::store::{Batches, Kv, KvError, KvResult};
use std::sync::Arc;

pub(super) struct Fresh {
    kv: Arc<dyn Kv>,
    key: Arc<str>,
    readers: Batches<(), KvResult<u64>>,
}

impl Fresh {
    pub(super) fn new(kv: Arc<dyn Kv>, key: String) -> Self {
        Fresh { kv, key: key.into(), readers: Batches::default() }
    }

    /// Returns a revision that includes every write acknowledged before the call.
    pub(super) async fn revision(&self) -> KvResult<u64> {
        let (kv, key) = (self.kv.clone(), self.key.clone());
        let ask = async move |readers: Vec<()>| vec![kv.revision(&key).await; readers.len()];
        let answer = self.readers.ask((), ask).await;
        answer.unwrap_or_else(|| Err(KvError::Unavailable("the server is stopping".into())))
    }
}
