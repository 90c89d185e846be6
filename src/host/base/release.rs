//! The oldest release beside which this one runs. Stored data of every release open all the same.

use std::path::Path;

use crate::{Error, Result};

/// Older hosts upgrade through this release, and no cluster goes back below it. `deploy/package` reads this line.
pub const OLDEST: &str = "1.0.0";

/// The shell script that fails if a host is too old for an upgrade, or on a master, if any host is. The package and the
/// archive run it too, before they install anything.
pub fn host_check() -> String {
    format!("oldest={OLDEST}\n{}", include_str!("release.sh"))
}

/// Refuses a cluster whose API server has a version such as `v1.37.0+trireme.0.2.0.1a2b3c4`.
pub fn check_cluster(git_version: &str) -> Result<()> {
    match git_version.split_once("+trireme.") {
        Some((_, build)) if numbers(build) < numbers(OLDEST) => Err(Error::Refused(format!(
            "the cluster runs {git_version}, and nothing was changed: first upgrade all its hosts to {OLDEST}, with \
             trireme upgrade and its package"
        ))),
        _ => Ok(()),
    }
}

/// Refuses a package with a version such as `0.2.0+20260101000000.1a2b3c4`.
pub fn check_package(file: &Path, version: &str) -> Result<()> {
    if numbers(version) >= numbers(OLDEST) {
        return Ok(());
    }
    Err(Error::Refused(format!(
        "{} has the version {version}, and nothing was changed: no cluster can go back below {OLDEST}. Give a \
         package of that release or a later one",
        file.display()
    )))
}

/// Whether a package is that through which older hosts upgrade.
pub fn is_oldest(version: &str) -> bool {
    numbers(version) == numbers(OLDEST)
}

/// The three numbers with which a version begins.
fn numbers(version: &str) -> Vec<u32> {
    version.split(|one: char| !one.is_ascii_digit()).take(3).map_while(|part| part.parse().ok()).collect()
}

#[cfg(test)]
mod tests {
    use std::{fs, os::unix::fs::symlink};

    use super::*;

    #[test]
    fn older_clusters_and_packages_are_refused() {
        for (release, is_accepted) in
            [("0.1.0", false), ("0.30.0", false), ("1.0.0", true), ("1.1.0", true), ("10.0.0", true)]
        {
            let of_cluster = check_cluster(&format!("v1.37.0+trireme.{release}.1234567"));
            let of_package = check_package(Path::new("a.deb"), &format!("{release}+20260101.1a2b3c4~lower"));
            assert_eq!([of_cluster.is_ok(), of_package.is_ok()], [is_accepted; 2], "{release}");
        }
        check_cluster("v1.34.3").unwrap();
        assert!(is_oldest("1.0.0+20260101.1a2b3c4") && !is_oldest("1.0.1+20260101.1a2b3c4"));
    }

    /// The check on a master `m1` with a worker `w1`, whose kubelet has its folder in `root`.
    fn script(root: &Path, installed: &str, worker: &str) -> String {
        let fakes = format!(
            "trireme() {{ echo trireme v1.37.0+trireme.{installed}.abc; }}
            timeout() {{ echo 'w1  worker  10.0.0.2  v1.37.0+trireme.{worker}.123  -'; return 1; }}
            uname() {{ echo m1; }}; systemctl() {{ echo 0; }}
            findmnt() {{ echo {}/pods/a/volumes/token; }}; mountpoint() {{ [ -e \"$2/mounted\" ]; }}\n",
            root.display()
        );
        fakes + &host_check()
    }

    fn refusal(root: &Path, installed: &str, worker: &str) -> Option<String> {
        let script = script(root, installed, worker);
        let done = process::output("sh", &["-ec", &script], process::Limit::BRIEF).unwrap();
        (!done.status.success()).then_some(done.errors)
    }

    #[test]
    #[ignore = "needs root and FUSE"]
    fn the_check_does_not_wait_for_a_volume_whose_server_is_silent() {
        let folder = tempfile::tempdir().unwrap();
        let claim = folder.path().join("pods/uid-1/volumes/kubernetes.io~persistent-claim/nfs");
        fs::create_dir_all(&claim).unwrap();
        let script = format!(
            "exec 3<>/dev/fuse; mount -i -t fuse -o fd=3,rootmode=40000,user_id=0,group_id=0 silent {}\n{}",
            claim.display(),
            script(folder.path(), "1.0.0", "1.0.0")
        );
        let words = ["--signal=KILL", "30", "unshare", "--mount", "sh", "-ec", script.as_str()];
        let done = process::output("timeout", &words, process::Limit::BRIEF).unwrap();
        assert!(done.status.success(), "{}", done.errors);
    }

    #[test]
    #[ignore = "needs awk, ls and sed"]
    fn a_host_is_refused_for_an_older_program_or_its_pods() {
        let folder = tempfile::tempdir().unwrap();
        let root = folder.path();
        assert_eq!(refusal(root, "1.0.0", "1.10.0"), None);
        assert!(refusal(root, "0.2.0", "1.0.0").unwrap().starts_with("m1 runs release 0.2.0, and nothing"));
        assert!(refusal(root, "1.1.0", "0.3.0").unwrap().starts_with("w1 runs release 0.3.0, and nothing"));

        let claims = root.join("pods/uid-1/volumes/kubernetes.io~persistent-claim");
        let fields = root.join("pods/uid-2/volumes/kubernetes.io~downward-api/fields");
        fs::create_dir_all(claims.join("nfs")).unwrap();
        fs::create_dir_all(&fields).unwrap();
        symlink("..now", fields.join("..data")).unwrap();
        assert!(refusal(root, "1.0.0", "1.0.0").unwrap().contains("UID uid-2,"));
        fs::write(fields.join("mounted"), "").unwrap();
        assert_eq!(refusal(root, "1.0.0", "1.0.0"), None);
        symlink("/srv/data", claims.join("data")).unwrap();
        assert!(refusal(root, "1.0.0", "1.0.0").unwrap().contains("UID uid-1,"));
    }
}
