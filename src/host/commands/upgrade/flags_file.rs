//! Moves `/etc/trireme/flags` into `config.yaml`.

use std::path::Path;

use host_base::{Error, Result, os::files};
use host_config::{
    paths::{CONFIG, FLAGS, UPGRADE_MARK},
    setup::Setup,
    sources::{APPLY_HEADER, Sources},
};
use machine::sources;
use pki::Mode;

use crate::launch::check;

pub(super) const TITLE: &str = "move /etc/trireme/flags into config.yaml";

/// The host's configuration with the file's flags; `None` if there is no such file, or if it must stay.
pub(super) fn converted(setup: &Setup) -> Result<Option<Sources>> {
    if !Path::new(FLAGS).exists() {
        return Ok(None);
    }
    let sources = sources::read()?;
    let found = check::validate(&sources, setup, &check::parse_with_component);
    if found.is_empty() {
        let own = files::read_text(Path::new(CONFIG))?;
        let stays = would_be_lost(&own, &sources.config, Path::new(UPGRADE_MARK).exists());
        return Ok((!stays).then_some(sources));
    }
    let texts = Vec::from_iter(found.into_iter().map(|error| error.text)).join("\n");
    Err(Error::Refused(format!(
        "cannot move {FLAGS} into {CONFIG}, so nothing was restarted. Correct these files, and run this command \
         again:\n{texts}"
    )))
}

/// Whether the move would put flags into a `config.yaml` that `trireme apply` replaces with the keys of the cluster's file.
fn would_be_lost(own: &str, converted: &str, is_run_by_apply: bool) -> bool {
    own != converted && (is_run_by_apply || own.starts_with(APPLY_HEADER))
}

/// Saves the result of [`converted`], and removes the file.
pub(super) fn save(sources: &Sources) -> Result<()> {
    if sources.config != files::read_text(Path::new(CONFIG))? {
        pki::write(Path::new(CONFIG), &sources.config, Mode::Secret)?;
    }
    files::remove(Path::new(FLAGS))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn no_flags_move_into_a_file_that_apply_replaces() {
        let flags = "store-arg: [--a]\n";
        let applied = format!("{APPLY_HEADER}\n");
        let complete = format!("{applied}{flags}");
        assert!(would_be_lost(&applied, &complete, false));
        assert!(would_be_lost("", flags, true));
        assert!(!would_be_lost("", flags, false));
        assert!(!would_be_lost(&complete, &complete, true));
    }
}
