//! Reads the values of a copy of a store, for the operator's commands.

use crate::{
    Unreadable,
    metrics::Metrics,
    providers::{Encryption, Form, read},
    rule,
};
use bytes::Bytes;
use std::{path::Path, sync::Arc};

/// The providers of a configuration file. The default has none.
#[derive(Default)]
pub struct Offline(Option<Arc<Encryption>>);

impl Offline {
    /// Reads a configuration file.
    ///
    /// # Errors
    /// When the file is unreadable or invalid.
    pub fn new(file: &Path) -> Result<Self, String> {
        let encryption = Encryption::new(file, "/registry", Metrics::default());
        Ok(Self(Some(encryption.map_err(|why| serve::error::chain(&why))?)))
    }

    /// Converts a value from Kubernetes' etcd. The result is its canonical JSON and the value to store, or else the
    /// reason why it cannot be read.
    ///
    /// # Errors
    /// When the value cannot be encrypted again.
    pub async fn import(
        &self,
        key: &str,
        mut value: Bytes,
    ) -> Result<Result<(Bytes, Bytes), Unreadable>, String> {
        let form = read(self.0.as_deref(), key, &mut value).await;
        Ok(match (rule::describe_provider(&value), form, &self.0) {
            (Some(origin), Form::Unreadable(why), _) => Err(Unreadable::Encrypted(format!(
                "the value is encrypted by {origin}, and the EncryptionConfiguration fails: {why}"
            ))),
            (Some(origin), ..) => Err(Unreadable::Encrypted(format!(
                "the value is encrypted by {origin}, and no EncryptionConfiguration was found"
            ))),
            (None, Form::Unreadable(why), _) => Err(Arc::unwrap_or_clone(why)),
            (None, _, None) => Ok((value.clone(), value)),
            (None, _, Some(encryption)) => Ok((value.clone(), encryption.encrypt(key, value).await?)),
        })
    }

    /// Decrypts a value. One that no provider can decrypt is returned unchanged.
    pub async fn decrypt(&self, key: &str, mut value: Bytes) -> Bytes {
        if let Some(encryption) = &self.0 {
            encryption.decrypt(key, &mut value).await;
        }
        value
    }
}
