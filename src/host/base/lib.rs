//! The errors, output and prompts of host commands, and their access to the operating system.

#![expect(missing_docs, reason = "a part of `host`, in which a name that is clear has no comment")]

mod changes;
pub mod consent;
pub mod error;
pub mod interrupt;
pub mod manual;
pub mod os;
pub mod parallel;
pub mod release;
pub mod ssh;
pub mod steps;
pub mod waiting;

pub use changes::Changes;
pub use consent::{Consent, DryRun};
pub use error::{Error, Result};
pub use process::shorten;
use sha2::{Digest, Sha256};
pub use steps::{Output, OutputFlags, StepProgress, Steps, conclude, print, printable};

/// SHA-256 in hex.
pub fn sha256_hex(bytes: &[u8]) -> String {
    hex::encode(Sha256::digest(bytes))
}
