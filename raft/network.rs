//! The peer protocol.
//!
//! Invariants: the messages of a connection are handled in order; a request whose connection broke after it
//! was written has an unknown outcome and is never resent by this module.

pub(crate) mod connection;
mod frames;
pub(crate) mod handshake;
pub(crate) mod liveness;
pub(crate) mod messages;
pub(crate) mod peers;
pub(crate) mod server;
pub(crate) mod signals;
pub(crate) mod state_copy;
pub(crate) mod transport;
