//! The package of a cluster file. A host reads its fields, because this machine may have no dpkg.

use std::{fs, path::Path};

use host_base::{
    Error, Result, printable, release, sha256_hex,
    ssh::{receive_package, with_package},
};

use crate::{file::Entry, remote::Ssh};

/// The beginning of a package, which has its fields.
const HEAD_BYTES: usize = 1 << 20;
const RECEIVED_FILE: &str = "/var/cache/trireme-apply.deb";

#[derive(Default)]
pub(crate) struct Package {
    pub(crate) version: String,
    pub(crate) architecture: String,
    pub(crate) bytes: Vec<u8>,
    pub(crate) sha256: String,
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
                Ok(Self {
                    version: version.into(),
                    architecture: architecture.into(),
                    sha256: sha256_hex(&bytes),
                    bytes,
                })
            }
            _ => Err(refused("is not a package of Trireme")),
        }
    }

    pub(crate) fn send(&self, ssh: &Ssh, host: &Entry) -> Result<()> {
        ssh.run(host, &receive_package(RECEIVED_FILE, &self.sha256), &self.bytes).map(drop)
    }

    /// Runs a script with the package that was sent as `$file`.
    pub(crate) fn run(&self, ssh: &Ssh, host: &Entry, script: &str) -> Result<()> {
        ssh.run(host, &with_package(RECEIVED_FILE, &self.sha256, script), b"").map(drop)
    }
}
