//! The life of a local volume and its copies, as a pure state machine. `docs/architecture.md` has its rules.
//!
//! ```text
//! store (record) ─┐
//! nodes (disk) ───┼─► World ─► plan ─► Steps, which one master performs
//! bucket (backups)┘     └────► request ─► a Transition, which a command writes to the store
//! ```

pub mod backups;
pub mod disk;
mod mutant;
mod outage;
mod placement;
mod plan;
mod protection;
pub mod protocol;
mod record;
pub mod replication;
mod request;
#[cfg(test)]
mod simulation;
mod step;
mod world;

pub use outage::{Outage, extent_of_loss, outage};
pub use plan::{newer_copy, plan};
pub use protection::protection;
pub use record::{BackupRef, Failure, Former, Part, Phase, Record, Source, Stage, Standby, Transition};
pub use request::{Wanted, cancel, choose_backup, failover, request};
pub use step::{Job, Step};
pub use world::{Claim, Node, Pod, Site, Volume, World};
