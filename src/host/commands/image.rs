//! `trireme image`: imports container images on a node without registry access.

use std::{fs::File, path::PathBuf};

use host_base::{DryRun, Error, Result, Steps};
use host_config::{paths::IMAGE_FOLDER, setup::Setup};
use machine::{image_folder, records::setup};

/// `trireme image …`
#[derive(clap::Subcommand, Clone, Debug)]
pub enum ImageCommand {
    /// Import image archives on this node, and keep a copy of each in /var/lib/trireme-images.
    ///
    /// The kubelet does not garbage collect the images while the copy exists.
    Import {
        /// Archives to import: the output of `docker save`, or OCI archives. They may be compressed with
        /// gzip, zstd, xz or bzip2.
        #[arg(required = true, value_name = "FILE")]
        archives: Vec<PathBuf>,
        /// Whether to print the plan only.
        #[command(flatten)]
        plan: DryRun,
    },
}

pub(crate) fn image(ImageCommand::Import { archives, plan }: &ImageCommand, steps: &Steps) -> Result<String> {
    let node = setup::exists().then(setup::read).transpose()?.filter(|setup| setup.host.is_node());
    let Some(Setup { host, .. }) = node else {
        return Err(Error::Refused(format!(
            "this host runs no pods yet: copy archives to {}, and they will be imported when it becomes a node",
            IMAGE_FOLDER
        )));
    };
    if plan.dry_run {
        let action = |archive: &PathBuf| {
            File::open(archive).map_err(Error::file("read", archive))?;
            Ok(format!("import {}, and keep a copy in {IMAGE_FOLDER}", archive.display()))
        };
        return archives.iter().map(action).collect::<Result<Vec<_>>>().map(DryRun::report);
    }
    let mut errors = Vec::new();
    for archive in archives {
        match steps.step(&archive.display().to_string(), |_| image_folder::add(&host, archive)) {
            Ok(images) => {
                host_base::print(&images.iter().map(|name| format!("  {name}\n")).collect::<String>())?
            }
            Err(error) => errors.push(error.with_cause()),
        }
    }
    if errors.is_empty() { Ok(String::new()) } else { Err(Error::Refused(errors.join("\n"))) }
}
