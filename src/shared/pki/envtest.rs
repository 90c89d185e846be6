//! Sets up the directory of binaries from which controller-runtime's envtest starts a control plane for
//! tests.

use std::{
    env, fs,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
};

use crate::{Error, files};

/// The names of the envtest binaries that are created as links to this binary.
const LINKED_BINARIES: [&str; 2] = ["etcd", "kube-apiserver"];

/// Creates the links in `folder`, or in the default directory, and prints its path.
pub(crate) fn install(folder: Option<PathBuf>) -> Result<(), Error> {
    let folder = folder.unwrap_or_else(|| {
        env::home_dir().unwrap_or_else(env::temp_dir).join(".local/share/trireme/envtest")
    });
    let failed = |source| Error::Write { path: folder.clone(), source };
    fs::create_dir_all(&folder).map_err(failed)?;
    let folder = folder.canonicalize().map_err(failed)?;
    let program =
        env::current_exe().map_err(|source| Error::Read { path: "/proc/self/exe".into(), source })?;
    let kubectl = env::var_os("PATH").and_then(|path| find(&path, "kubectl", &folder));
    let links = LINKED_BINARIES
        .iter()
        .map(|name| (*name, program.clone()))
        .chain(kubectl.map(|path| ("kubectl", path)));
    links.into_iter().try_for_each(|(name, program)| link(&program, &folder.join(name)))?;
    files::print(&format!("{}\n", folder.display()))
}

/// Returns the first file called `name` in the `PATH`-style list `path`, skipping the directory `but`.
fn find(path: &std::ffi::OsStr, name: &str, but: &Path) -> Option<PathBuf> {
    env::split_paths(path)
        .filter(|folder| folder != but)
        .map(|folder| folder.join(name))
        .find(|file| file.is_file())
}

/// Creates or replaces a link atomically, so that concurrent tests always find one.
fn link(to: &Path, at: &Path) -> Result<(), Error> {
    let temporary = files::temporary(at);
    let done = symlink(to, &temporary).and_then(|()| fs::rename(&temporary, at));
    done.map_err(|source| Error::Write { path: at.into(), source })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn install_is_idempotent() {
        let folder = tempfile::tempdir().unwrap();
        let at = folder.path().join("new/envtest");
        for _ in 0..2 {
            install(Some(at.clone())).unwrap();
            for name in LINKED_BINARIES {
                assert_eq!(fs::read_link(at.join(name)).unwrap(), env::current_exe().unwrap(), "{name}");
            }
        }
        let left = fs::read_dir(&at)
            .unwrap()
            .filter(|entry| entry.as_ref().unwrap().file_name().to_string_lossy().starts_with('.'));
        assert_eq!(left.count(), 0);
        let file = folder.path().join("file");
        fs::write(&file, "").unwrap();
        assert!(install(Some(file)).unwrap_err().to_string().contains("cannot write"));
    }
}
