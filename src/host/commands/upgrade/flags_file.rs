//! Moves `/etc/trireme/flags` into `config.yaml`.

use std::path::Path;

use host_base::{Error, Result, os::files};
use host_config::{
    paths::{CONFIG, FLAGS},
    setup::Setup,
    sources::Sources,
};
use machine::sources;
use pki::Mode;

use crate::launch::check;

pub(super) const TITLE: &str = "move /etc/trireme/flags into config.yaml";

/// The host's configuration with the file's flags; `None` if there is no such file.
pub(super) fn converted(setup: &Setup) -> Result<Option<Sources>> {
    if !Path::new(FLAGS).exists() {
        return Ok(None);
    }
    let sources = sources::read()?;
    let found = check::validate(&sources, setup, &check::parse_with_component);
    if found.is_empty() {
        return Ok(Some(sources));
    }
    let texts = Vec::from_iter(found.into_iter().map(|error| error.text)).join("\n");
    Err(Error::Refused(format!(
        "cannot move {FLAGS} into {CONFIG}, so nothing was restarted. Correct these files, and run this command \
         again:\n{texts}"
    )))
}

/// Saves the result of [`converted`], and removes the file.
pub(super) fn save(sources: &Sources) -> Result<()> {
    if sources.config != files::read_text(Path::new(CONFIG))? {
        pki::write(Path::new(CONFIG), &sources.config, Mode::Secret)?;
    }
    files::remove(Path::new(FLAGS))
}
