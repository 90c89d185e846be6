//! Moves a folder to another node in rounds, each of which sends what the target lacks. A master relays the messages.
//!
//! ```text
//! target::begin    gives the round an ID, and says what the target has
//! source::Round    answers with the changes
//! target::receive  applies and syncs them; after the last round, the folder appears
//! ```
//!
//! Invariants:
//! - Only the target's latest round is accepted, and only once, so a delayed stream cannot bring back older data.
//! - The source is closed and unused from the beginning of the last round to its end.
//! - The target never claims to have what a loss of power could take from it.

mod attributes;
mod btrfs;
mod mirror;
pub(crate) mod source;
pub(crate) mod target;
mod walk;
mod wire;

#[cfg(test)]
mod tests;
