//! The wire between members.
//!
//! Keeps true: messages of one connection are handled in the order they were sent; a request whose connection broke
//! after it was written has an unknown outcome and is never sent again from here.

pub(crate) mod lane;
pub(crate) mod messages;
pub(crate) mod peers;
pub(crate) mod server;
pub(crate) mod transport;
