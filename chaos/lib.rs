//! Whole clusters on one machine, and faults to inject into them.
//!
//! A chaos run goes through the modules in this order: [`plan`] derives steps from a seed; [`runner`] creates a
//! `sandbox`, injects the `faults` and runs the `workloads`, which write a `history`; `rules` judge the history, and
//! [`report`] presents the result. [`store`] tests the store alone.

mod error;
mod faults;
mod history;
mod interrupt;
pub mod plan;
pub mod report;
mod rules;
pub mod runner;
mod sandbox;
pub mod store;
mod workloads;

use host::exec;

pub use error::Error;
pub use host::{
    Say, Steps,
    exec::{Output, output},
    images,
};
pub use sandbox::{
    Options, Sandbox, State, Status, api,
    component::names as component_names,
    layout::{Host, Role, Spec},
    process::cpu_seconds,
    rig::{Rig, Upstream},
    writer::{Written, writing},
};

/// `Result` with this crate's error.
pub type Result<T> = std::result::Result<T, Error>;
