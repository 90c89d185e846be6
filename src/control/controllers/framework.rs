//! The controller framework: the trait, informer stores, work queues, and the executor of plans.

pub(crate) mod controller;
pub(crate) mod executor;
pub(crate) mod indexes;
pub(crate) mod inventory;
pub(crate) mod kinds;
pub(crate) mod metrics;
pub(crate) mod readings;
pub(crate) mod runner;
pub(crate) mod store;
pub(crate) mod table;
#[cfg(test)]
pub(crate) mod testing;
