//! The HTTP protocol of the API: parsing requests and encoding responses.

pub(crate) mod body;
pub(crate) mod encoding;
pub(crate) mod request;
pub(crate) mod request_info;
pub(crate) mod respond;
pub(crate) mod stalled;
pub(crate) mod table;
pub(crate) mod upgrade;
pub(crate) mod warnings;
