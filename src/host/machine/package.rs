//! A Debian package of Trireme: its fields, whether it is whole, and whether a host has what it depends on.
//!
//! dpkg replaces the program before it looks at the dependencies, so an upgrade checks them first.

use std::{
    ffi::OsString,
    fs::File,
    path::{Path, PathBuf},
};

use host_base::{
    Error, Result, release,
    ssh::{receive_package, with_package},
};
use process::Limit;

/// The shell command that lists a host's packages for [`Package::missing_dependencies`].
pub const LIST_INSTALLED: &str =
    r"dpkg-query --show --showformat '${db:Status-Status}\t${Package}\t${Version}\t${Provides}\n'";

const RECEIVED_FILE: &str = "/var/cache/trireme-upgrade.deb";

/// A package for this machine's architecture.
pub struct Package {
    pub file: PathBuf,
    pub version: String,
    /// The version of Kubernetes that it serves.
    pub kubernetes: String,
    /// The control field `Host-Format`, which rises when hosts' settings gain features.
    pub format: u8,
    depends: String,
    pub sha256: String,
}

impl Package {
    /// Checks that a file is a whole package of Trireme for this architecture.
    pub fn open(file: &Path) -> Result<Self> {
        // A relative name may begin with a dash.
        let path = OsString::from(Path::new(".").join(file));
        let field = |name: &str| {
            process::run("dpkg-deb", &["--field".into(), path.clone(), name.into()], Limit::BRIEF)
                .map(|text| text.trim().to_owned())
        };
        let found = format!("{} for {}", field("Package")?, field("Architecture")?);
        let wanted =
            format!("trireme for {}", process::run("dpkg", &["--print-architecture"], Limit::BRIEF)?.trim());
        if found != wanted {
            return Err(Error::Refused(format!("{} is {found}: give a package of {wanted}", file.display())));
        }
        process::run("dpkg-deb", &["--contents".into(), path.clone()], Limit::BRIEF).map_err(|error| {
            Error::Refused(format!(
                "{} is damaged, and nothing was changed: copy it again. {error}",
                file.display()
            ))
        })?;
        let version = field("Version")?;
        release::check_package(file, &version)?;
        Ok(Self {
            file: file.into(),
            version,
            kubernetes: field("Kubernetes-API")?,
            format: field("Host-Format")?.parse().unwrap_or_default(),
            depends: field("Depends")?,
            sha256: File::open(file)
                .and_then(|opened| pki::file_sha256(&opened))
                .map_err(Error::file("read", file))?,
        })
    }

    /// The shell script that keeps this package from its standard input.
    pub fn receive_script(&self) -> String {
        receive_package(RECEIVED_FILE, &self.sha256)
    }

    /// The shell script that installs the received package, and restarts the host's components.
    pub fn install_script(&self) -> String {
        with_package(RECEIVED_FILE, &self.sha256, "dpkg --install $file")
            + "; sync --file-system /usr/bin /var/lib/dpkg; trireme upgrade --here"
    }

    /// Whether a host has this version. `installed` is that host's output of [`LIST_INSTALLED`].
    pub fn is_installed(&self, installed: &str) -> bool {
        is_met(&format!("trireme (= {})", self.version), installed)
    }

    /// The dependencies that are not met on a host. `installed` is that host's output of [`LIST_INSTALLED`].
    pub fn missing_dependencies(&self, installed: &str) -> Vec<&str> {
        let all = self.depends.split(',').map(str::trim).filter(|one| !one.is_empty());
        all.filter(|one| !one.split('|').any(|choice| is_met(choice, installed))).collect()
    }
}

/// Whether a dependency such as `libc6 (>= 2.34)` is met.
fn is_met(dependency: &str, installed: &str) -> bool {
    let mut words = dependency.split([' ', '(', ')']).filter(|word| !word.is_empty());
    let name = words.next().and_then(|name| name.split(':').next());
    let constraint = words.next().zip(words.next());
    installed.lines().any(|line| {
        let [status, package, version, provides] = line.split('\t').collect::<Vec<_>>()[..] else {
            return false;
        };
        let fits = |(relation, wanted): (&str, &str)| {
            process::run("dpkg", &["--compare-versions", "--", version, relation, wanted], Limit::BRIEF)
                .is_ok()
        };
        (status == "installed" || status.starts_with("triggers-"))
            && (Some(package) == name && constraint.is_none_or(fits)
                || provides.split(',').any(|one| one.split_whitespace().next() == name))
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    #[ignore = "needs dpkg"]
    fn dependencies_are_met_by_version_alternative_or_provider() {
        let installed = "installed\tlibc6\t2.36-9\t\nconfig-files\thaproxy\t2.6\t\n\
            installed\tcontainerd.io\t1.7\tcontainerd, runc (= 1.1)\n";
        let package = Package {
            file: PathBuf::new(),
            version: String::new(),
            kubernetes: String::new(),
            format: 2,
            depends: "libc6 (>= 2.34), libc6 (>= 2.38), haproxy, runc, crio | containerd, ca-certificates"
                .into(),
            sha256: String::new(),
        };
        assert_eq!(
            package.missing_dependencies(installed),
            ["libc6 (>= 2.38)", "haproxy", "ca-certificates"]
        );
    }
}
