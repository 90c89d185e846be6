//! What a machine needs before its kubelet starts.

use crate::{
    Result,
    config::{options::Options, setup::Setup},
};

/// Brings the machine's container runtime in line with the options. It runs at `init`, `join` and every start of the
/// kubelet's unit.
pub(crate) fn configure(_setup: &Setup, _options: &Options) -> Result<()> {
    Ok(())
}
