//! The programs of this host: where they are installed, and systemctl.

use std::path::{Path, PathBuf};

use process::Limit;

use crate::{Error, Result};

/// Runs systemctl, which must succeed, and returns its output.
pub fn systemctl(arguments: &[&str]) -> Result<String> {
    Ok(process::run("systemctl", arguments, Limit::BRIEF)?)
}

/// Whether a program is in one of the system's directories.
pub fn is_installed(program: &str) -> bool {
    find(program).is_some()
}

/// The path of a program in the system's directories. The distribution's own is preferred.
pub fn find(program: &str) -> Option<PathBuf> {
    let folders = ["/usr/sbin", "/usr/bin", "/sbin", "/bin", "/usr/local/sbin", "/usr/local/bin"];
    folders.iter().map(|folder| Path::new(folder).join(program)).find(|path| path.is_file())
}

/// The path at which this program is installed.
pub fn installed_program() -> Result<PathBuf> {
    std::env::current_exe().map(installed_path).map_err(Error::file("find", "this program"))
}

/// Removes the suffix that Linux adds to the path of a running program after a package has replaced the file.
fn installed_path(running: PathBuf) -> PathBuf {
    running.to_str().and_then(|path| path.strip_suffix(" (deleted)")).map(PathBuf::from).unwrap_or(running)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn units_name_the_installed_program_after_an_upgrade() {
        for running in ["/usr/bin/trireme", "/usr/bin/trireme (deleted)"] {
            assert_eq!(installed_path(running.into()), Path::new("/usr/bin/trireme"));
        }
    }
}
