//! Files that record which credentials each image was pulled with: `pulling/` has one for each unfinished pull, `pulled/`
//! one for each image.
//!
//! Invariants: an image that the kubelet has pulled never looks preloaded, even during the pull or after a crash. A damaged
//! record grants access to nobody. No file contains a password.

use std::{
    fs, io,
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use sha2::{Digest, Sha256};

/// A file is pruned only after this time, which is longer than any pull.
const MIN_PRUNE_AGE: Duration = Duration::from_secs(2 * 3600);
/// Maximum number of credentials recorded per image. A pod with a dropped one has to pull the image again.
const MAX_CREDENTIALS: usize = 100;

/// Identifies registry credentials without storing the credentials themselves.
#[derive(Clone, Debug, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Identity {
    /// The UID of their Secret, which stays the same when the password is rotated.
    secret: Option<String>,
    /// Their hash, which is the same in a copy of the Secret.
    hash: String,
}

impl Identity {
    pub(crate) fn new(secret: Option<&str>, auth: &cri::AuthConfig) -> Self {
        let fields = serde_json::json!([auth.username, auth.password, auth.identity_token]);
        Self { secret: secret.map(str::to_owned), hash: hash(&fields.to_string()) }
    }

    fn matches(&self, other: &Self) -> bool {
        self.hash == other.hash || (self.secret.is_some() && self.secret == other.secret)
    }
}

/// Which pods may use an image; none by default.
#[derive(Clone, Debug, Default, Deserialize, Eq, PartialEq, Serialize)]
pub(crate) struct Access {
    /// Whether it was pulled without a pod's credentials.
    public: bool,
    credentials: Vec<Identity>,
}

impl Access {
    pub(crate) fn everyone() -> Self {
        Self { public: true, credentials: Vec::new() }
    }

    pub(crate) fn only(identity: Identity) -> Self {
        Self { public: false, credentials: vec![identity] }
    }

    /// Whether a pod with these credentials may use the image.
    pub(crate) fn allows(&self, offered: &[Identity]) -> bool {
        self.public || self.credentials.iter().any(|known| offered.iter().any(|one| one.matches(known)))
    }

    fn add(&mut self, new: Self) {
        self.public |= new.public;
        self.credentials.retain(|known| !new.credentials.contains(known));
        self.credentials.splice(..0, new.credentials);
        self.credentials.truncate(MAX_CREDENTIALS);
    }
}

/// A pull that has begun.
#[derive(Debug, Deserialize, Serialize)]
pub(crate) struct Intent {
    file: String,
    reference: String,
    /// The ID of the image that had this name before.
    before: Option<String>,
}

impl Intent {
    pub(super) fn new(reference: &str, present: Option<&cri::Image>) -> Self {
        let before = present.map(|image| image.id.clone());
        Self { file: uuid::Uuid::new_v4().to_string(), reference: reference.to_owned(), before }
    }

    /// Whether the image may have come from this pull. Runtimes spell registries differently, so only the digest, or the
    /// last component of the name with its tag, is compared.
    fn may_have_pulled(&self, image: &cri::Image) -> bool {
        let mut names = image.repo_tags.iter().chain(&image.repo_digests);
        self.before.as_ref() != Some(&image.id)
            && names.any(|name| name.rsplit(['/', '@']).next() == self.reference.rsplit(['/', '@']).next())
    }
}

pub(super) struct Records {
    pulling: PathBuf,
    pulled: PathBuf,
    /// Held while a file in `pulled` is changed.
    writing: Mutex<()>,
}

impl Records {
    pub(super) fn new(root: PathBuf) -> Self {
        Self { pulling: root.join("pulling"), pulled: root.join("pulled"), writing: Mutex::default() }
    }

    /// The recorded access to an image; `None` if the kubelet has not pulled it.
    pub(super) fn access(&self, image: &cri::Image) -> Option<Access> {
        // Intents first: `finish` writes the record before it deletes the intent.
        let is_pending = self.intents().any(|intent| intent.may_have_pulled(image));
        self.read(&image.id).or_else(|| is_pending.then(Access::default))
    }

    pub(super) fn begin(&self, intent: &Intent) -> io::Result<()> {
        write(&self.pulling, &intent.file, intent)
    }

    pub(super) fn finish(&self, intent: &Intent, pulled: Option<(String, Access)>) -> io::Result<()> {
        pulled.map_or(Ok(()), |(id, access)| self.grant(&id, access))?;
        fs::remove_file(self.pulling.join(&intent.file))
    }

    /// Turns the intents of interrupted pulls into records, and deletes the records of images that were removed.
    pub(super) fn prune(&self, images: &[cri::Image], now: SystemTime) -> io::Result<()> {
        let is_settled = |file: &Path| {
            fs::metadata(file).and_then(|found| found.modified()).is_ok_and(|time| time + MIN_PRUNE_AGE < now)
        };
        for intent in self.intents().filter(|intent| is_settled(&self.pulling.join(&intent.file))) {
            let mut pulled = images.iter().filter(|image| intent.may_have_pulled(image));
            pulled.try_for_each(|image| self.grant(&image.id, Access::default()))?;
            self.finish(&intent, None)?;
        }
        let present: Vec<String> = images.iter().map(|image| hash(&image.id)).collect();
        let _writing = self.writing.lock();
        let is_stale = |file: &PathBuf| is_settled(file) && !present.iter().any(|name| file.ends_with(name));
        files(&self.pulled).filter(is_stale).try_for_each(fs::remove_file)
    }

    fn grant(&self, id: &str, new: Access) -> io::Result<()> {
        let _writing = self.writing.lock();
        let mut access = self.read(id).unwrap_or_default();
        access.add(new);
        write(&self.pulled, &hash(id), &access)
    }

    fn read(&self, id: &str) -> Option<Access> {
        match fs::read(self.pulled.join(hash(id))) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => None,
            read => Some(serde_json::from_slice(&read.unwrap_or_default()).unwrap_or_default()),
        }
    }

    fn intents(&self) -> impl Iterator<Item = Intent> {
        files(&self.pulling).filter_map(|file| serde_json::from_slice(&fs::read(file).ok()?).ok())
    }
}

fn hash(text: &str) -> String {
    hex::encode(Sha256::digest(text))
}

fn files(folder: &Path) -> impl Iterator<Item = PathBuf> + use<> {
    fs::read_dir(folder).into_iter().flatten().flatten().map(|entry| entry.path())
}

fn write(folder: &Path, name: &str, value: &impl Serialize) -> io::Result<()> {
    fs::create_dir_all(folder)?;
    crate::os::atomic_file::write_private(&folder.join(name), &serde_json::to_vec(value)?)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn image(id: &str, tag: &str) -> cri::Image {
        cri::Image { id: id.into(), repo_tags: vec![tag.into()], ..Default::default() }
    }

    fn identity(secret: Option<&str>, password: &str) -> Identity {
        Identity::new(secret, &cri::AuthConfig { password: password.into(), ..Default::default() })
    }

    #[test]
    fn a_pulled_image_requires_the_same_secret_or_credentials() {
        let root = tempfile::tempdir().unwrap();
        let (records, app) = (|| Records::new(root.path().to_owned()), image("1", "r.io/app:1"));
        let pull = |access: Access| {
            let intent = Intent::new("r.io/app:1", None);
            records().begin(&intent).unwrap();
            records().finish(&intent, Some((app.id.clone(), access))).unwrap();
        };
        let allows = |secret, password| records().access(&app).unwrap().allows(&[identity(secret, password)]);
        assert_eq!(records().access(&app), None);
        pull(Access::only(identity(Some("a"), "sesame")));
        pull(Access::only(identity(None, "other")));
        assert!(allows(Some("a"), "rotated") && allows(Some("copy"), "sesame") && allows(None, "other"));
        assert!(!allows(Some("b"), "guess") && !allows(None, "guess"));

        let file = records().pulled.join(hash(&app.id));
        assert!(!fs::read_to_string(&file).unwrap().contains("sesame"));
        fs::write(file, "{").unwrap();
        assert!(!allows(Some("a"), "sesame"), "a damaged record");
        pull(Access::everyone());
        assert!(allows(None, "guess"));
    }

    #[test]
    fn the_image_of_an_interrupted_pull_is_not_preloaded() {
        let root = tempfile::tempdir().unwrap();
        let records = Records::new(root.path().to_owned());
        let images =
            [image("new", "docker.io/team/app:2"), image("old", "team/app:2"), image("1", "team/app:1")];
        records.begin(&Intent::new("team/app:2", Some(&images[1]))).unwrap();
        let access = || images.each_ref().map(|image| records.access(image));
        assert_eq!(access(), [Some(Access::default()), None, None]);

        let later = SystemTime::now() + 2 * MIN_PRUNE_AGE;
        records.prune(&images, later).unwrap();
        assert_eq!((access(), records.intents().count()), ([Some(Access::default()), None, None], 0));
        records.prune(&[], SystemTime::now()).unwrap();
        assert!(access()[0].is_some(), "the list of images may be older than a recent record");
        records.prune(&[], later).unwrap();
        assert_eq!(access(), [None, None, None]);
    }
}
