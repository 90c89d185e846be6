//! The bucket as a setting of the cluster: its options, credentials and password are given on one master, and all have them.
//!
//! ```text
//! config.yaml, and the files that it names ── edits ─► the store's key ─► each master's copy ─► Options::current
//! ```
//!
//! Invariants:
//! - Only an edit changes the cluster's values, so an older file on another master reverts nothing.
//! - The later record wins, so a restore of the store reverts nothing that a master's copy has.
//! - The password changes only together with the bucket, or by [`change_password`].

mod edits;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use admin::Mode;
use bytes::Bytes;
use cluster::ca_transfer::Key;
use host_base::{
    Error, Result,
    error::warn_once,
    os::{exec, files, locks},
};
use host_config::{
    backup::BackupOptions,
    bucket::{self, AUTHORITIES, BUCKET, CREDENTIALS, FILE_KEYS, OPTIONS_FILE, PASSWORD, Values},
    components::{Host, Role},
    options::Options,
    previous_cluster,
    setup::Setup,
    sources::read_text,
};
use jiff::Timestamp;
use serde::{Deserialize, Serialize};
use serde_json::Value;
use tokio::runtime::Handle;

pub use self::edits::Take;
use self::edits::has_bucket;
use super::{
    credentials,
    detached::detached,
    folder,
    kv::{ATTEMPTS, Kv, with_runtime},
    password,
    restic::Repository,
};

/// The store's key of the [`Record`]. Its value is encrypted, because a snapshot of the store alone must not open the bucket.
const KEY: &str = "/trireme/backup-bucket";
const STATE_FILE: &str = "state.json";
const LOCK_FILE: &str = "/run/trireme-bucket.lock";
/// How often a master's agent looks for edits and for changes of the record.
const POLL_INTERVAL: Duration = Duration::from_secs(10);

/// The cluster's bucket.
#[derive(Clone, Default, Deserialize, PartialEq, Serialize)]
#[serde(default)]
struct Record {
    changed: Timestamp,
    /// The shared keys. One that names a file has that file's content.
    values: Values,
    /// The public key that follows from the password.
    recipient: Option<String>,
}

/// What a master knows.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
struct State {
    /// The name of the cluster's folder.
    cluster: String,
    record: Record,
    /// This master's own values at the last sync.
    seen: Option<Values>,
}

/// The record in the store.
struct Stored<'a> {
    kv: Kv<'a>,
    key: Key,
}

/// Gives the cluster this master's edits, and this master the cluster's bucket. With an error in its own values, it still
/// does the latter.
pub fn sync(host: &Host, take: Take, handle: &Handle) -> Result<()> {
    let options = Options::own().backup;
    update(host, handle, |state| state.edit(&options, take))
}

/// The agent's loop. On a worker it returns immediately.
pub async fn follow() {
    let mut last_error = String::new();
    while Setup::read().is_ok_and(|setup| setup.host.role == Role::Master) {
        tokio::time::sleep(POLL_INTERVAL).await;
        let synced = detached(|| with_runtime(|handle| sync(&Setup::read()?.host, Take::Edited, handle)));
        warn_once(synced.await, &mut last_error);
    }
}

/// Fails if this master's options would leave the cluster with a bucket that it cannot use. Changes nothing.
pub fn check(host: &Host, options: &BackupOptions, take: Take, handle: &Handle) -> Result<()> {
    let mut state = State::read(host);
    if state.seen.is_none() && options.bucket().is_some() && Setup::exists() {
        // Another master may have been upgraded before this one.
        state.record = Stored::new(host, handle).and_then(|stored| stored.read()).unwrap_or_default().0;
    }
    state.check(options, take)
}

/// The reason why this master's options or files need attention.
pub(super) fn problem(host: &Host) -> Option<Error> {
    State::read(host).check(&Options::own().backup, Take::Edited).err()
}

/// The keys for which the cluster has other values than this master's `config.yaml`.
pub(super) fn overridden(host: &Host) -> Vec<String> {
    let own = own_values(&Options::own().backup).unwrap_or_default();
    edits::differences(&own, &State::read(host).record.values).into_iter().map(str::to_owned).collect()
}

/// The public key to which uploads are encrypted.
pub(super) fn recipient(host: &Host) -> Result<String> {
    let options = Options::own().backup;
    State::read(host)
        .record
        .recipient
        .ok_or_else(|| problem(host).unwrap_or_else(|| password::missing(options.password_file())))
}

/// The options with which a restore reads the bucket. On a master they are the cluster's, except for the `flags` and for
/// edits that a lost store could not take.
pub fn for_restore(options: &Options, flags: &Options) -> Options {
    let own = own_values(&options.backup).unwrap_or_default();
    let seen = State::saved().and_then(|state| state.seen).unwrap_or_default();
    let flags = flags.backup.shared();
    let is_given = |key: &str| {
        flags.contains_key(key)
            || own.get(key).is_some_and(|value| !value.is_null() && seen.get(key) != Some(value))
    };
    let stays = |key: &str| {
        is_given(key)
            || is_given(BUCKET) && own.get(key).is_none_or(|value| !value.is_null()) && key != PASSWORD
    };
    Options { backup: options.backup.clone().with_cluster(stays), ..options.clone() }
}

/// Makes the content of this master's password file the cluster's password. An interrupted call is completed by the next.
pub fn change_password(host: &Host, handle: &Handle) -> Result<()> {
    sync(host, Take::Edited, handle)?;
    let options = Options::own().backup;
    let new = password::read(options.password_file())?;
    handle.block_on(async { Repository::open().await?.change_password(&new).await })?;
    update(host, handle, |state| {
        let mut values = state.record.values.clone();
        values.insert(PASSWORD.into(), new.clone().into());
        state.change(values)
    })
}

/// Applies `change` to the later of the store's record and this master's, and writes the result to both.
fn update(host: &Host, handle: &Handle, change: impl Fn(&mut State) -> Result<()>) -> Result<()> {
    let _lock = locks::take(Path::new(LOCK_FILE))?;
    let stored = Stored::new(host, handle)?;
    for _ in 0..ATTEMPTS {
        let (found, written) = stored.read()?;
        let mut state = State::read(host);
        if found.changed >= state.record.changed {
            state.record = found.clone();
        }
        let changed = change(&mut state);
        match if state.record == found { Ok(true) } else { stored.write(&state.record, written) } {
            Ok(false) => {}
            // A store that is out of space takes the record later.
            published => return state.write().and(changed).and(published.map(drop)),
        }
    }
    Err(stored.kv.contended())
}

/// The shared keys of these options. One that names a file has its content, or `null` if the file is missing.
fn own_values(options: &BackupOptions) -> Result<Values> {
    type Read = fn(&Path) -> Result<String>;
    if let Some((value, why)) = options.invalid_values().pop() {
        return Err(Error::Refused(format!("backup {value:?}: {why}")));
    }
    let has_credentials = options.bucket().is_some() || options.s3_credentials_file.is_some();
    let files: [(&str, Option<&Path>, Read); 3] = [
        (CREDENTIALS, has_credentials.then(|| options.credentials_file()), credentials::normalized),
        (AUTHORITIES, options.s3_ca_file.as_deref(), read_text),
        (PASSWORD, Some(options.password_file()), password::read),
    ];
    let mut values = options.shared();
    for (key, file, read) in files {
        if let Some(file) = file {
            values.insert(key.into(), file.exists().then(|| read(file)).transpose()?.into());
        }
    }
    Ok(values)
}

fn pki(host: &Host) -> PathBuf {
    host.paths.config.join("pki")
}

impl State {
    fn saved() -> Option<Self> {
        serde_json::from_slice(&fs::read(bucket::file(STATE_FILE)).ok()?).ok()
    }

    /// The state is empty if it is missing, or of another cluster.
    fn read(host: &Host) -> Self {
        let cluster =
            previous_cluster::identity(&pki(host)).map(|identity| folder::id(&identity)).unwrap_or_default();
        Self::saved()
            .filter(|state| state.cluster == cluster)
            .unwrap_or_else(|| Self { cluster, ..Self::default() })
    }

    /// Takes the edits of `options`, or fails without a change.
    fn edit(&mut self, options: &BackupOptions, take: Take) -> Result<()> {
        let own = own_values(options)?;
        self.change(self.edited(&own, options, take)?)?;
        self.seen = Some(edits::seen(self.seen.as_ref(), own));
        Ok(())
    }

    fn edited(&self, own: &Values, options: &BackupOptions, take: Take) -> Result<Values> {
        let values = edits::apply(&self.record.values, self.seen.as_ref(), own, take);
        let is_lacking = |key: &&str| own.contains_key(*key) && !values.contains_key(*key);
        match [CREDENTIALS, AUTHORITIES].into_iter().find(is_lacking).filter(|_| has_bucket(&values)) {
            None => Ok(values),
            Some(key) => {
                let file = options.s3_ca_file.as_deref().filter(|_| key == AUTHORITIES);
                let file = file.unwrap_or(options.credentials_file()).display();
                Err(Error::Refused(format!(
                    "the bucket's {key} {file} does not exist: create it, or correct the path"
                )))
            }
        }
    }

    fn check(&self, options: &BackupOptions, take: Take) -> Result<()> {
        let own = own_values(options)?;
        let values = self.edited(&own, options, take)?;
        if !has_bucket(&values) {
            return Ok(());
        }
        let file = options.password_file();
        if !values.contains_key(PASSWORD) {
            return Err(password::missing(file));
        }
        if edits::differences(&own, &values).contains(&PASSWORD) {
            return Err(Error::Refused(format!(
                "the password in {} is not the cluster's, and does not open the bucket: replace it with {}, or delete it. To \
                 change the cluster's password to it, run trireme backup --change-password",
                file.display(),
                bucket::file(PASSWORD).display()
            )));
        }
        match ["age", "restic"].into_iter().find(|program| !exec::is_installed(program)) {
            Some(program) => Err(Error::Refused(format!(
                "a bucket needs {program} on each master: apt-get install {program}"
            ))),
            None => Ok(()),
        }
    }

    fn change(&mut self, values: Values) -> Result<()> {
        let record = &mut self.record;
        if values == record.values {
            return Ok(());
        }
        if values.get(PASSWORD) != record.values.get(PASSWORD) {
            let derive = |text| password::Key::derive(text, &self.cluster)?.recipient();
            record.recipient = values.get(PASSWORD).and_then(Value::as_str).map(derive).transpose()?;
        }
        // Another master's clock may be ahead.
        record.changed = Timestamp::now()
            .max(record.changed.saturating_add(Duration::from_nanos(1)).unwrap_or(Timestamp::MAX));
        record.values = values;
        Ok(())
    }

    /// Writes this master's copy.
    fn write(&self) -> Result<()> {
        let put = |name: &str, text: Option<&str>| match text {
            Some(text) => files::update(&bucket::file(name), text, Mode::Secret).map(drop),
            None => files::remove(&bucket::file(name)),
        };
        let mut options = self.record.values.clone();
        for key in FILE_KEYS {
            put(key, self.record.values.get(key).and_then(Value::as_str))?;
            options.entry(key).and_modify(|value| *value = bucket::file(key).display().to_string().into());
        }
        put(OPTIONS_FILE, options.contains_key(BUCKET).then(|| Value::from(options).to_string()).as_deref())?;
        put(STATE_FILE, Some(&serde_json::to_string(self).expect("the state is plain data")))
    }
}

impl<'a> Stored<'a> {
    fn new(host: &Host, handle: &'a Handle) -> Result<Self> {
        let kv = Kv::new(host, handle, Bytes::from_static(KEY.as_bytes()), "the options of the bucket")?;
        Ok(Self { kv, key: Key::of_masters(&pki(host), KEY)? })
    }

    /// Returns the record and the revision of its last write. A value that does not open counts as none.
    fn read(&self) -> Result<(Record, i64)> {
        let found = self.kv.read()?;
        let record = found.value.and_then(|sealed| serde_json::from_str(&self.key.open(KEY, &sealed)?).ok());
        Ok((record.unwrap_or_default(), found.written))
    }

    fn write(&self, record: &Record, written: i64) -> Result<bool> {
        let text = serde_json::to_vec(record).expect("the record is plain data");
        self.kv.write(self.key.seal(KEY, &text)?, written)
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;

    #[test]
    fn a_bucket_needs_credentials_and_keeps_its_first_password() {
        let folder = tempfile::tempdir().unwrap();
        let save = |name: &str, text: &str| {
            fs::write(folder.path().join(name), text).unwrap();
            fs::set_permissions(folder.path().join(name), fs::Permissions::from_mode(0o600)).unwrap();
        };
        let text = format!(
            "{{s3-bucket: b, s3-credentials-file: {0}/env, password-file: {0}/password}}",
            folder.path().display()
        );
        let options: BackupOptions = serde_saphyr::from_str(&text).unwrap();
        let mut state = State::default();
        let refusal = |state: &State| {
            state.check(&options, Take::All).err().map(|error| error.to_string()).unwrap_or_default()
        };
        assert!(refusal(&state).contains("/env does not exist") && state.edit(&options, Take::All).is_err());
        save("env", "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=s\n[other]\naws_access_key_id=private\n");
        assert!(refusal(&state).contains("needs a password"));
        state.edit(&options, Take::Edited).unwrap();
        assert!(
            state.record.recipient.is_none()
                && !state.record.values[CREDENTIALS].to_string().contains("private")
        );

        save("password", "first");
        state.edit(&options, Take::Edited).unwrap();
        let first = state.record.clone();
        assert!(refusal(&state).is_empty() && first.recipient.is_some());
        save("password", "second");
        state.edit(&options, Take::All).unwrap();
        assert!(refusal(&state).contains("is not the cluster's") && state.record == first);
        ["env", "password"].iter().for_each(|name| fs::remove_file(folder.path().join(name)).unwrap());
        state.edit(&options, Take::All).unwrap();
        assert!(refusal(&state).is_empty() && state.record == first, "the files are needed only once");
    }

    #[test]
    fn the_record_is_frozen() {
        let text = r#"{"changed":"2027-01-06T00:00:00Z","values":{"s3-bucket":"b"},"recipient":"age1"}"#;
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Record>(text).unwrap()).unwrap(), text);
    }
}
