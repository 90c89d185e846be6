//! The wire protocol of leader fencing.
//!
//! The epoch of an election Lease increases whenever its holder changes. A leader sends its epoch with every
//! write, and the API server commits the write only while that epoch is current.

/// The request header with which a leader claims its epoch: `NAMESPACE/NAME=N`, naming the Lease.
pub const EPOCH_HEADER: &str = "trireme-epoch";

/// The annotation in which the API server publishes a Lease's epoch.
pub const EPOCH_ANNOTATION: &str = "trireme.local/epoch";

/// The annotation of a quiet Lease, whose holder sends most of its heartbeats directly to the standbys. Its value is the
/// holder's identity.
pub const QUIET_ANNOTATION: &str = "trireme.local/quiet-holder";
