//! Why a stored value cannot be read.

/// Why a stored value cannot be read. The text does not quote the value.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, thiserror::Error)]
pub enum Unreadable {
    /// No provider decrypts the value. Holds the whole message.
    #[error("{0}")]
    Encrypted(String),
    /// Kubernetes stored the value in a version that Trireme cannot convert.
    #[error("the kind {kind:?} is not known in version {api_version:?}")]
    UnknownVersion {
        /// The kind of the object.
        kind: String,
        /// The `apiVersion` of the object.
        api_version: String,
    },
    /// The value is damaged, or is not an object of a known resource. Holds the whole message.
    #[error("{0}")]
    Invalid(String),
}
