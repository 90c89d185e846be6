//! Encryption of the bucket's objects in the age format, by the program `age`.

use std::{
    fs::File,
    io::{self, PipeReader, Read, Write},
    path::{Path, PathBuf},
};

use host_base::{Error, Result, os::packages, shorten};
use host_config::backup::{BackupOptions, invalid_recipient};
use process::{Limit, Program, Running};
use sha2::{Digest, Sha256};

use super::password;

const PROGRAM: &str = "age";
const KEY_FLAGS: &str = "--backup-password-file FILE, or --identity FILE for a private key";
/// The format encrypts chunks of this size, and adds a tag to each.
const CHUNK_BYTES: u64 = 64 << 10;
const TAG_BYTES: u64 = 16;

/// The form in which files are uploaded: plain, or encrypted to recipients that `age` has accepted.
#[derive(Clone, Debug, Default)]
pub(super) struct Cipher {
    recipients: Vec<String>,
    /// The ending of the objects' keys. It names the set of recipients, so that a change of them is noticed.
    pub(super) suffix: String,
    /// The size of an empty file after encryption.
    empty_bytes: u64,
}

/// The private keys and the password that a restore was given.
#[derive(Clone, Debug)]
pub(super) struct Identities {
    files: Vec<PathBuf>,
    password_file: PathBuf,
}

/// The output of `age`. It ends with an error unless all input was encrypted, so no truncated object is stored.
struct Ciphertext {
    age: Option<Running>,
    output: PipeReader,
}

/// Splits an object's key into the file's key and the [`Cipher::suffix`].
pub(super) fn split_suffix(key: &str) -> (&str, &str) {
    let file = key.strip_suffix(".age").and_then(|rest| rest.rsplit_once('.'));
    key.split_at(file.map_or(key.len(), |(file, _)| file.len()))
}

/// Whether a file is in the age format.
pub(super) fn is_encrypted(file: &Path) -> bool {
    let mut head = [0; 19];
    File::open(file).and_then(|mut file| file.read_exact(&mut head)).is_ok()
        && &head == b"age-encryption.org/"
}

fn not_run(error: process::Error) -> Error {
    let process::Error::Start { source, .. } = error else { return error.into() };
    Error::Refused(format!(
        "cannot run age, which encrypted backups need: {source}. To get it: {}",
        packages::install(&["age"])
    ))
}

/// The message of `age`, without its request to report errors.
fn message(text: &str) -> String {
    shorten(
        text.lines().next().unwrap_or("no message").trim_start_matches("age: ").trim_start_matches("error: "),
    )
}

impl Cipher {
    /// Tries the recipients with `age`. Without any, files stay plain.
    pub(super) fn new(recipients: &[String]) -> Result<Self> {
        if let Some((value, why)) = recipients.iter().find_map(|key| invalid_recipient(key)) {
            return Err(Error::Refused(format!("{value:?}: {why}")));
        }
        let mut cipher = Self { recipients: recipients.to_vec(), ..Self::default() };
        if recipients.is_empty() {
            return Ok(cipher);
        }
        cipher.recipients.sort();
        cipher.recipients.dedup();
        let tried = cipher.program().output().map_err(not_run)?;
        if !tried.status.success() {
            return Err(Error::Refused(format!(
                "age rejects s3-age-recipients: {}. Give the public key that age-keygen -y prints",
                message(&tried.errors)
            )));
        }
        let tag = hex::encode(&Sha256::digest(cipher.recipients.join("\n"))[..4]);
        Ok(Self { suffix: format!(".{tag}.age"), empty_bytes: tried.bytes.len() as u64, ..cipher })
    }

    pub(super) fn is_plain(&self) -> bool {
        self.suffix.is_empty()
    }

    /// The size of the object that holds `size` bytes.
    pub(super) fn stored_size(&self, size: u64) -> u64 {
        if self.is_plain() {
            size
        } else {
            size + self.empty_bytes + size.saturating_sub(1) / CHUNK_BYTES * TAG_BYTES
        }
    }

    /// The contents of the object that holds `plain`.
    pub(super) fn apply(&self, plain: impl Read + Send + 'static) -> Result<Box<dyn Read>> {
        if self.is_plain() {
            return Ok(Box::new(plain));
        }
        let (output, age) = self.program().input_from(plain).start_piped().map_err(not_run)?;
        Ok(Box::new(Ciphertext { age: Some(age), output }))
    }

    fn program(&self) -> Program {
        let recipients = self.recipients.iter().map(|key| format!("--recipient={key}"));
        Program::new(PROGRAM, Limit::BULK).named(PROGRAM).args(["--encrypt"]).args(recipients)
    }

    /// A cipher for planning, which cannot encrypt.
    #[cfg(test)]
    pub(super) fn named(tag: &str) -> Self {
        Self { recipients: Vec::new(), suffix: format!(".{tag}.age"), empty_bytes: 200 }
    }
}

impl Read for Ciphertext {
    fn read(&mut self, buffer: &mut [u8]) -> io::Result<usize> {
        let count = self.output.read(buffer)?;
        if let Some(age) = self.age.take_if(|_| count == 0 && !buffer.is_empty()) {
            let done = age.wait().and_then(process::Output::checked);
            done.map_err(|error| io::Error::other(Error::from(error).with_cause()))?;
        }
        Ok(count)
    }
}

impl Identities {
    /// Fails if a file cannot be read.
    pub(super) fn new(files: &[PathBuf], options: &BackupOptions) -> Result<Self> {
        for file in files {
            let found = file.metadata().map_err(Error::file("read the identity file", file))?;
            if !found.is_file() {
                // Each object is decrypted by a process of its own, and only the first could read a pipe.
                return Err(Error::Refused(format!(
                    "--identity {}: it must be a regular file",
                    file.display()
                )));
            }
        }
        Ok(Self { files: files.to_vec(), password_file: options.password_file().into() })
    }

    /// Adds the key that follows from the password, if there is one. `scratch` is a private directory.
    pub(super) fn in_cluster(&self, cluster: &str, scratch: &Path) -> Result<Self> {
        let mut all = self.clone();
        if self.password_file.exists() {
            let key = password::Key::derive(&password::read(&self.password_file)?, cluster)?;
            let file = scratch.join("identity");
            pki::write(&file, &key.identity()?, pki::Mode::Secret)?;
            all.files.push(file);
        }
        Ok(all)
    }

    /// Fails if there is no key. `name` is that of an encrypted object.
    pub(super) fn require(&self, name: &str) -> Result<()> {
        if !self.files.is_empty() {
            return Ok(());
        }
        let remedy = if self.password_file.exists() {
            "give the name of its cluster's folder in the bucket with --cluster".into()
        } else {
            format!("put the bucket's password into {}, or give {KEY_FLAGS}", self.password_file.display())
        };
        Err(Error::Refused(format!("{name} is encrypted: {remedy}")))
    }

    /// Appends the plain contents of the file `encrypted` to `to`.
    pub(super) fn decrypt(&self, name: &str, encrypted: &Path, to: &mut File) -> Result<()> {
        self.require(name)?;
        let input = File::open(encrypted).map_err(Error::file("read", encrypted))?;
        let output = to.flush().and_then(|()| to.try_clone()).map_err(Error::file("decrypt", name))?;
        let identities = self.files.iter().flat_map(|file| [Path::new("--identity"), file.as_path()]);
        let age = Program::new(PROGRAM, Limit::BULK).args(["--decrypt"]).args(identities);
        let done = age.with(|command| command.stdin(input).stdout(output)).output().map_err(not_run)?;
        if done.status.success() {
            return Ok(());
        }
        let why = match message(&done.errors) {
            said if said.contains("no identity matched") => {
                format!("it is encrypted with another password or key: give {KEY_FLAGS}")
            }
            // The message may quote a line of the file.
            said if said.starts_with("reading ") => {
                "--identity is not a private key as age-keygen writes it".into()
            }
            said => format!("{said}. If it is damaged, use another copy"),
        };
        Err(Error::Refused(format!("cannot decrypt {name}: {why}")))
    }
}

/// Fails if there are further recipients, and the program `age` is missing or rejects a recipient.
pub fn check_encryption(options: &BackupOptions) -> std::result::Result<(), String> {
    Cipher::new(options.recipients()).map(drop).map_err(|error| error.with_cause())
}
