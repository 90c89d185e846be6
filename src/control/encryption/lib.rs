//! Encryption at rest: encrypts and decrypts the stored values of the resources listed in an
//! EncryptionConfiguration. It also converts the values that Kubernetes stored (`upstream`).
//!
//! Invariants:
//! - [`read`] yields only plaintext in canonical form, or reports the value as unreadable.
//! - A value that cannot be decrypted does not affect other values.
//! - Logs and errors contain neither encryption keys nor values.

mod cipher;
mod config;
mod kms;
mod metrics;
mod offline;
mod providers;
mod rule;
mod unreadable;
mod upstream;

pub use metrics::Metrics;
pub use offline::Offline;
pub use providers::{Encryption, Form, read};
pub use rule::ENCRYPTED_PREFIX;
pub use unreadable::Unreadable;
