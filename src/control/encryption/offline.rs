//! Reads the values of a copy of a store, for the operator's commands.

use crate::{
    Unreadable,
    metrics::Metrics,
    providers::{Encryption, Form, read},
    rule,
};
use bytes::Bytes;
use std::{path::PathBuf, sync::Arc};

/// Converts values from Kubernetes' etcd, using the providers of a configuration file. The result for each
/// value is its canonical JSON and the value to store, or else the reason why it cannot be read.
///
/// # Errors
/// When the configuration file is unreadable or invalid, or a value cannot be encrypted again.
pub async fn import(
    file: Option<PathBuf>,
    stored: Vec<(String, Bytes)>,
) -> Result<Vec<Result<(Bytes, Bytes), Unreadable>>, String> {
    let encryption = file.map(|file| Encryption::new(&file, "/registry", Metrics::default()));
    let encryption = encryption.transpose().map_err(|why| serve::error::chain(&why))?;
    let mut imported = Vec::new();
    for (key, mut value) in stored {
        let form = read(encryption.as_deref(), &key, &mut value).await;
        imported.push(match (rule::describe_provider(&value), form, &encryption) {
            (Some(origin), Form::Unreadable(why), _) => Err(Unreadable::Encrypted(format!(
                "the value is encrypted by {origin}, and the EncryptionConfiguration fails: {why}"
            ))),
            (Some(origin), ..) => Err(Unreadable::Encrypted(format!(
                "the value is encrypted by {origin}, and no EncryptionConfiguration was found"
            ))),
            (None, Form::Unreadable(why), _) => Err(Arc::unwrap_or_clone(why)),
            (None, _, None) => Ok((value.clone(), value)),
            (None, _, Some(encryption)) => Ok((value.clone(), encryption.encrypt(&key, value).await?)),
        });
    }
    Ok(imported)
}

/// Decrypts values from a copy of the store, using the providers of a configuration file. A value that no
/// provider can decrypt is returned unchanged.
///
/// # Errors
/// When the configuration file is unreadable or invalid.
pub async fn decrypt(file: PathBuf, stored: Vec<(String, Bytes)>) -> Result<Vec<(String, Bytes)>, String> {
    let encryption =
        Encryption::new(&file, "/registry", Metrics::default()).map_err(|why| why.to_string())?;
    let mut plain = Vec::new();
    for (key, mut value) in stored {
        encryption.decrypt(&key, &mut value).await;
        plain.push((key, value));
    }
    Ok(plain)
}
