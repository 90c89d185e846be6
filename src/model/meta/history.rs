//! The start of a cluster's history, which API servers and the commands of masters share.

/// The store's key of the start, in milliseconds. No user of the API can change it.
pub const START_KEY: &str = "/trireme/history-start";
/// The store's key of the newest history that a node has named in a refused request.
pub const REFUSED_KEY: &str = "/trireme/history-refused";
