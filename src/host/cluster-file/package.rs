//! The package of a cluster file. A host reads its fields, because this machine may have no dpkg.

use std::{fs, path::Path};

use host_base::{Error, Result, printable, release, sha256_hex, ssh::with_package};

use crate::{file::Entry, remote::Ssh};

/// The beginning of a package, which has its fields.
const HEAD_BYTES: usize = 1 << 20;

#[derive(Default)]
pub(crate) struct Package {
    pub(crate) version: String,
    pub(crate) architecture: String,
    pub(crate) bytes: Vec<u8>,
}

impl Package {
    pub(crate) fn open(file: &Path, ssh: &Ssh, host: &Entry) -> Result<Self> {
        let bytes = fs::read(file).map_err(Error::file("read", file))?;
        let refused = |why: &str| Error::Refused(format!("{} {why}", file.display()));
        let script = "dpkg-deb --show --showformat '${Package} ${Version} ${Architecture}' /dev/stdin";
        let fields = ssh.run(host, script, &bytes[..bytes.len().min(HEAD_BYTES)]);
        let fields = printable(
            &fields.map_err(|error| refused(&format!("cannot be read as a Debian package on {error}")))?,
        );
        match fields.split(' ').collect::<Vec<_>>()[..] {
            ["trireme", version, architecture] => {
                release::check_package(file, version)?;
                Ok(Self { version: version.into(), architecture: architecture.into(), bytes })
            }
            _ => Err(refused("is not a package of Trireme")),
        }
    }

    /// Runs a script with the package as `$file`.
    pub(crate) fn send(&self, ssh: &Ssh, host: &Entry, script: &str) -> Result<String> {
        let script = with_package("/var/cache/trireme-apply.deb", &sha256_hex(&self.bytes), script);
        ssh.run(host, &script, &self.bytes)
    }
}
