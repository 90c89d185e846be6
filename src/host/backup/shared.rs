//! The bucket as a setting of the cluster: its options, credentials and password are given on one master, and all have them.
//!
//! ```text
//! config.yaml, and the files that it names ── edits ─► the store's key ─► each master's copy ─► sources::current_options
//! ```
//!
//! Invariants:
//! - Only an edit changes the cluster's values, so an older file on another master reverts nothing.
//! - The later record wins, so a restore of the store reverts nothing that a master's copy has.
//! - The password changes only together with the bucket, by `change_password` or by `adopt_password`.
//! - The cluster's password always opens the volumes' backups: restic gets a new one first, and loses the former last.

mod edits;

use std::{
    fs,
    path::{Path, PathBuf},
    time::Duration,
};

use bytes::Bytes;
use cluster::ca_transfer::Key;
use host_base::{
    Error, Result,
    error::warn_once,
    os::{
        exec,
        files::{self, read_text},
        locks, packages,
    },
};
use host_config::{
    backup::BackupOptions,
    bucket::{self, AUTHORITIES, BUCKET, CREDENTIALS, FILE_KEYS, OPTIONS_FILE, PASSWORD, Values},
    components::Host,
    options::Options,
};
use jiff::Timestamp;
use machine::{
    records::{previous_cluster, setup},
    sources,
};
use pki::Mode;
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
    /// The passwords that the cluster has replaced. Other masters' files may still have them.
    former: Vec<String>,
}

/// A public key, with what it follows from. The cluster's ID changes when `sa.key` is replaced.
#[derive(Clone, Deserialize, Serialize)]
struct Recipient {
    cluster: String,
    password: String,
    key: String,
}

/// What a master knows.
#[derive(Clone, Default, Deserialize, Serialize)]
#[serde(default)]
struct State {
    record: Record,
    /// The last one that was derived, because that is slow.
    recipient: Option<Recipient>,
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
    // The options of the last start, which stand in for a file with a typo, are no edit.
    let options = sources::read().ok().and_then(|sources| sources.options().ok());
    update(host, handle, |state| options.as_ref().map_or(Ok(()), |options| state.edit(&options.backup, take)))
}

/// As [`sync`], for a task that runs on a master.
pub async fn refresh() -> Result<()> {
    detached(|| with_runtime(|handle| sync(&setup::read()?.host, Take::Edited, handle))).await
}

/// The agent's loop. On a worker it returns immediately.
pub async fn follow() {
    let mut last_error = String::new();
    while setup::read().is_ok_and(|setup| setup.host.is_master()) {
        tokio::time::sleep(POLL_INTERVAL).await;
        warn_once(refresh().await, &mut last_error);
    }
}

/// Fails if this master's options would leave the cluster with a bucket that it cannot use. Changes nothing.
pub fn check(host: &Host, options: &BackupOptions, take: Take, handle: &Handle) -> Result<()> {
    let mut state = State::read();
    if state.seen.is_none() && options.bucket().is_some() && setup::exists() {
        // Another master may have been upgraded before this one.
        state.record = Stored::new(host, handle).and_then(|stored| stored.read()).unwrap_or_default().0;
    }
    state.check(options, take)
}

/// The reason why this master's options or files need attention.
pub(super) fn problem() -> Option<Error> {
    State::read().check(&sources::own_options().backup, Take::Edited).err()
}

/// The keys for which the cluster has other values than this master's `config.yaml`.
pub(super) fn overridden() -> Vec<String> {
    let own = own_values(&sources::own_options().backup).unwrap_or_default();
    edits::differences(&own, &State::read().record.values).into_iter().map(str::to_owned).collect()
}

/// The public key to which uploads are encrypted.
pub(super) fn recipient(host: &Host) -> Result<String> {
    let missing =
        || problem().unwrap_or_else(|| password::missing(sources::own_options().backup.password_file()));
    State::read().recipient(&cluster_id(host))?.map(|recipient| recipient.key).ok_or_else(missing)
}

/// The options with which a restore reads the bucket. On a master they are the cluster's, except for the `flags` and for
/// edits that a lost store could not take.
pub fn for_restore(options: &Options, flags: &Options) -> Options {
    let own = own_values(&options.backup).unwrap_or_default();
    let seen = State::read().seen.unwrap_or_default();
    let flags = flags.backup.shared();
    let is_given = |key: &str| {
        flags.contains_key(key)
            || own.get(key).is_some_and(|value| !value.is_null() && seen.get(key) != Some(value))
    };
    let stays = |key: &str| {
        is_given(key)
            || is_given(BUCKET) && own.get(key).is_none_or(|value| !value.is_null()) && key != PASSWORD
    };
    Options { backup: sources::with_cluster_bucket(options.backup.clone(), stays), ..options.clone() }
}

/// This master's password, if the cluster has a bucket with another one.
pub fn differing_password() -> Result<Option<String>> {
    let options = sources::own_options().backup;
    let record = State::read().record;
    if !has_bucket(&record.values) || !options.password_file().exists() {
        return Ok(None);
    }
    let own = password::read(options.password_file())?;
    Ok((record.password() != Some(&own)).then_some(own))
}

/// The passwords that the cluster has replaced.
pub fn former_passwords() -> Vec<String> {
    State::read().record.former
}

pub fn set_password(host: &Host, password: &str, handle: &Handle) -> Result<()> {
    update(host, handle, |state| {
        let mut values = state.record.values.clone();
        values.insert(PASSWORD.into(), password.into());
        state.record.change(values);
        Ok(())
    })
}

/// Applies `change` to the later of the store's record and this master's, and writes the result to both.
fn update(host: &Host, handle: &Handle, change: impl Fn(&mut State) -> Result<()>) -> Result<()> {
    let _lock = locks::take(Path::new(LOCK_FILE))?;
    let stored = Stored::new(host, handle)?;
    for _ in 0..ATTEMPTS {
        let (found, written) = stored.read()?;
        let mut state = State::read();
        if found.changed >= state.record.changed {
            state.record = found.clone();
        }
        let changed = change(&mut state);
        state.recipient = state.recipient(&cluster_id(host))?;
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
    host.paths.pki()
}

/// The name of the cluster's folder.
fn cluster_id(host: &Host) -> String {
    previous_cluster::identity(&pki(host)).map(|identity| folder::id(&identity)).unwrap_or_default()
}

impl Record {
    fn password(&self) -> Option<&str> {
        self.values.get(PASSWORD)?.as_str()
    }

    fn change(&mut self, values: Values) {
        if values == self.values {
            return;
        }
        self.former.extend(self.password().map(str::to_owned));
        self.former.retain(|former| values.get(PASSWORD).is_none_or(|present| present != former));
        // Another master's clock may be ahead.
        self.changed = Timestamp::now()
            .max(self.changed.saturating_add(Duration::from_nanos(1)).unwrap_or(Timestamp::MAX));
        self.values = values;
    }
}

impl State {
    /// The state is empty if it is missing.
    fn read() -> Self {
        let saved = fs::read(bucket::file(STATE_FILE)).unwrap_or_default();
        serde_json::from_slice(&saved).unwrap_or_default()
    }

    fn recipient(&self, cluster: &str) -> Result<Option<Recipient>> {
        let Some(password) = self.record.password() else { return Ok(None) };
        if self.recipient.as_ref().is_some_and(|last| last.cluster == cluster && last.password == password) {
            return Ok(self.recipient.clone());
        }
        let key = password::Key::derive(password, cluster)?.recipient()?;
        Ok(Some(Recipient { cluster: cluster.into(), password: password.into(), key }))
    }

    /// Takes the edits of `options`, or fails without a change.
    fn edit(&mut self, options: &BackupOptions, take: Take) -> Result<()> {
        let own = own_values(options)?;
        self.record.change(self.edited(&own, options, take)?);
        self.seen = Some(edits::seen(self.seen.as_ref(), own));
        Ok(())
    }

    fn edited(&self, own: &Values, options: &BackupOptions, take: Take) -> Result<Values> {
        let mut own = own.clone();
        if self.record.password().is_some()
            && self.record.former.iter().any(|former| own[PASSWORD] == *former)
        {
            own[PASSWORD] = Value::Null;
        }
        let values = edits::apply(&self.record.values, self.seen.as_ref(), &own, take);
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
                "the password in {} is not the cluster's, which is in {}. To make it the cluster's, or to complete that, run \
                 trireme backup --change-password. Otherwise move the file away, and keep it, because older backups may need it",
                file.display(),
                bucket::file(PASSWORD).display()
            )));
        }
        match ["age", "restic"].into_iter().find(|program| !exec::is_installed(program)) {
            Some(program) => Err(Error::Refused(format!(
                "a bucket needs {program} on each master: {}",
                packages::install(&[program])
            ))),
            None => Ok(()),
        }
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

    /// Returns the record and the revision of its last write. A value that does not open counts as none, so after a rotation
    /// of the keys each master writes its copy again.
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
            state.record.password().is_none()
                && !state.record.values[CREDENTIALS].to_string().contains("private")
        );

        save("password", "first");
        state.edit(&options, Take::Edited).unwrap();
        let first = state.record.clone();
        assert!(refusal(&state).is_empty() && first.password() == Some("first"));
        save("password", "second");
        state.edit(&options, Take::All).unwrap();
        assert!(refusal(&state).contains("is not the cluster's") && state.record == first);
        ["env", "password"].iter().for_each(|name| fs::remove_file(folder.path().join(name)).unwrap());
        state.edit(&options, Take::All).unwrap();
        assert!(refusal(&state).is_empty() && state.record == first, "the files are needed only once");

        // Another master has replaced the password, and this one names another bucket.
        let mut values = first.values;
        values[PASSWORD] = "later".into();
        state.record.change(values);
        save("password", "first");
        state.edit(&BackupOptions { s3_bucket: Some("other".into()), ..options }, Take::Edited).unwrap();
        assert_eq!(
            (state.record.values[BUCKET].as_str(), state.record.password()),
            (Some("other"), Some("later"))
        );
        assert_eq!(state.record.former, ["first"]);
    }

    #[test]
    fn the_public_key_follows_the_clusters_id() {
        let mut state = State::default();
        state.record.values.insert(PASSWORD.into(), "p".into());
        state.recipient = state.recipient("before").unwrap();
        let expect = password::Key::derive("p", "after").unwrap().recipient().unwrap();
        assert_eq!(state.recipient("after").unwrap().unwrap().key, expect);
    }

    #[test]
    fn the_record_is_frozen() {
        let text = r#"{"changed":"2027-01-06T00:00:00Z","values":{"s3-bucket":"b"},"former":["p"]}"#;
        assert_eq!(serde_json::to_string(&serde_json::from_str::<Record>(text).unwrap()).unwrap(), text);
    }
}
