//! Chaos runs: faults that are injected into a whole cluster on one machine.
//!
//! A chaos run goes through the modules in this order: [`plan`] derives steps from a seed; the `script` injects
//! them while the `workloads` write a `history`; `rules` judge the history, and [`report`] presents the result. The
//! cluster is either a [`sandbox`], with [`runner`] and `faults`, or that of the [`simulator`]. [`store`] tests the
//! store alone.

mod faults;
mod history;
pub mod plan;
pub mod report;
mod rules;
pub mod runner;
mod script;
pub mod simulator;
pub mod store;
mod usage;
mod workloads;

use sandbox::exec;
pub use sandbox::{Error, Result};

pub use usage::{cpu_seconds, megabytes};
