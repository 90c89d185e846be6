//! Runs mount(8) with options that a user has written.

use std::{path::Path, time::Duration};

use volume_node::os::program;

/// Timeout of a mount command, after which it is retried.
const MOUNT_TIMEOUT: Duration = Duration::from_secs(60);

/// Prefixes of options that would make mount(8) do something other than mount a file system.
const FORBIDDEN_OPTIONS: [&str; 9] =
    ["bind", "rbind", "move", "remount", "loop", "verity.", "helper=", "uhelper=", "x-mount."];

/// The arguments of mount(8).
pub(super) fn arguments(
    kind: &str,
    options: &[String],
    source: &str,
    target: &Path,
) -> Result<Vec<String>, String> {
    let is_refused = |option: &&str| {
        let name = option.trim().to_lowercase();
        option.starts_with('-') || FORBIDDEN_OPTIONS.iter().any(|operation| name.starts_with(operation))
    };
    if let Some(option) = options.iter().flat_map(|list| list.split(',')).find(is_refused) {
        return Err(format!("{option:?} is not a mount option of {kind}: remove it from mountOptions"));
    }
    let mut all = vec!["-t".to_owned(), kind.to_owned()];
    if !options.is_empty() {
        all.extend(["-o".to_owned(), options.join(",")]);
    }
    all.extend(["--".to_owned(), source.to_owned(), target.display().to_string()]);
    Ok(all)
}

/// Runs mount(8) for `target`, which exists.
pub(super) async fn run(arguments: &[String], target: &Path) -> crate::error::Result<()> {
    Ok(program::checked(program::run_on("mount", arguments, target, MOUNT_TIMEOUT).await?).map(drop)?)
}
