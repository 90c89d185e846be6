//! The settings and command lines of a host's components, and the checks that come before a setup or a start.

pub(crate) mod check;
pub(crate) mod command_line;
pub(crate) mod facts;
pub(crate) mod leftovers;
pub(crate) mod local_state;
pub(crate) mod obstacles;
pub(crate) mod own_address;
pub(crate) mod repetition;
pub(crate) mod request;
