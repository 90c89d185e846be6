//! The host's containerd: running, with the images that every host must have.

use std::path::Path;

use crate::{
    Result, Steps,
    machine::{exec, images},
};

/// Where the images' archives are kept.
const ARCHIVES: &str = "/var/lib/trireme/images";

/// Starts containerd and brings the images in. `pause` also gets the name that containerd's configuration has for it.
pub(crate) fn prepare(steps: &Steps) -> Result<()> {
    steps.step("containerd", |_| exec::run("systemctl", &["enable", "--quiet", "--now", "containerd"]))?;
    steps.step("images", |_| {
        let program = std::env::current_exe().map_err(crate::Error::file("find", "this program"))?;
        // A package's program has the time of its build, so an archive of the former release may look newer.
        let _ = std::fs::remove_dir_all(ARCHIVES);
        images::ensure(Path::new(ARCHIVES), &program, false, |archive| {
            let words = ["images", "import", "--all-platforms"].map(Path::new);
            ctr(&[&words[..], &[archive]].concat())
        })?;
        let dump = exec::run("containerd", &["config", "dump"])?;
        let name = sandbox_image(&dump).filter(|name| *name != images::PAUSE);
        name.map_or(Ok(()), |name| ctr(&["images", "tag", "--force", images::PAUSE, name].map(Path::new)))
    })
}

fn ctr(words: &[&Path]) -> Result<()> {
    exec::run("ctr", &[&["--namespace", "k8s.io"].map(Path::new), words].concat()).map(drop)
}

/// The image of every pod's sandbox, by the configuration of containerd 1 or 2.
fn sandbox_image(dump: &str) -> Option<&str> {
    setting(dump, &["sandbox_image", "sandbox"]).next()
}

/// The texts that `containerd config dump` has under these keys.
pub(crate) fn setting<'a>(dump: &'a str, keys: &[&str]) -> impl Iterator<Item = &'a str> {
    let pairs = dump.lines().filter_map(|line| line.split_once('='));
    let values = pairs.filter(|(key, _)| keys.contains(&key.trim())).flat_map(|(_, value)| value.split(','));
    values.map(|value| value.trim_matches([' ', '"', '\'', '[', ']'])).filter(|value| !value.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_sandbox_image_is_found() {
        let dump = "[plugins]\n    max_conf = 1\n    sandbox_image = \"registry.k8s.io/pause:3.6\"\n";
        assert_eq!(sandbox_image(dump), Some("registry.k8s.io/pause:3.6"));
        assert_eq!(sandbox_image("    sandbox_image = \"\"\n"), None);
        assert_eq!(sandbox_image(""), None);
        assert_eq!(
            sandbox_image("  sandboxer = 'podsandbox'\n  sandbox = 'pause:3.10'\n"),
            Some("pause:3.10")
        );
        let folders: Vec<_> =
            setting("bin_dir = ''\nbin_dirs = ['/a', '/b']", &["bin_dir", "bin_dirs"]).collect();
        assert_eq!(folders, ["/a", "/b"]);
    }
}
