//! The package of a cluster file. A host reads its fields, because this machine may have no dpkg.

use std::{fs, path::Path};

use host_base::{Error, Result, printable, sha256_hex};

use crate::{file::Entry, remote::Ssh};

/// The beginning of a package, which has its fields.
const HEAD_BYTES: usize = 1 << 20;
/// The first `Host-Format` with all commands that a run needs.
const MIN_FORMAT: u8 = 4;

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
        let script =
            "dpkg-deb --show --showformat '${Package} ${Version} ${Architecture} ${Host-Format}' /dev/stdin";
        let fields = ssh.run(host, script, &bytes[..bytes.len().min(HEAD_BYTES)]);
        let fields = printable(
            &fields.map_err(|error| refused(&format!("cannot be read as a Debian package on {error}")))?,
        );
        match fields.split(' ').collect::<Vec<_>>()[..] {
            ["trireme", version, architecture, format]
                if format.parse().is_ok_and(|format: u8| format >= MIN_FORMAT) =>
            {
                Ok(Self { version: version.into(), architecture: architecture.into(), bytes })
            }
            ["trireme", ..] => {
                Err(refused("is of a release before 1.0.0: to go back to it, use trireme upgrade"))
            }
            _ => Err(refused("is not a package of Trireme")),
        }
    }

    /// Runs a script with the package as `$file`. Its output is held back, because a closed connection would kill dpkg.
    pub(crate) fn send(&self, ssh: &Ssh, host: &Entry, script: &str) -> Result<String> {
        let script = format!(
            "file=/var/cache/trireme-apply.deb; trap 'rm -f $file' EXIT; cat >$file; \
             echo \"{}  $file\" | sha256sum --check --quiet >&2; said=$(exec 2>&1; {script}) || {{ echo \"$said\" >&2; exit 1; }}",
            sha256_hex(&self.bytes)
        );
        ssh.run(host, &script, &self.bytes)
    }
}
