//! An S3 bucket: its address, listings and deletions. Requests are signed URLs, which never appear in an error.

pub(super) mod download;
mod failure;
mod request;
#[cfg(test)]
mod tests;
mod transport;
mod upload;
mod xml;

use std::collections::BTreeSet;

use host_base::{Error, Result};
use host_config::{backup::Addressing, options::Options};
use jiff::Timestamp;
use rusty_s3::{Credentials, S3Action, UrlStyle};
use ureq::Agent;

pub(super) use self::{failure::Cause, request::Patience};
use self::{
    failure::Failure,
    request::{Attempt, document, time},
    xml::{Document, Page},
};
use super::{credentials, folder::Entry};

/// The metadata header in which an object keeps the SHA-256 of its contents.
const SHA256_HEADER: &str = "x-amz-meta-sha256";

/// A folder of a bucket.
#[derive(Clone)]
pub struct Bucket {
    s3: rusty_s3::Bucket,
    /// Empty, or with a trailing slash.
    prefix: String,
    credentials: Credentials,
    agent: Agent,
    patience: Patience,
    /// The size above which an object is uploaded in parts, and the least size of those.
    pub(super) part_bytes: u64,
}

/// A request that has failed in spite of its retries.
#[derive(Debug)]
pub struct Failed {
    pub(super) cause: Cause,
    pub error: Error,
    /// Whether a part of an object had been downloaded.
    pub has_begun: bool,
}

impl From<Failed> for Error {
    fn from(failed: Failed) -> Self {
        failed.error
    }
}

impl Bucket {
    /// Opens the bucket and prefix given by `--backup-s3-bucket`; `None` if that option is not set.
    pub fn from_options(options: &Options) -> Result<Option<Self>> {
        options.backup.bucket().map(|location| Self::open(location, options)).transpose()
    }

    /// Opens `NAME[/PREFIX]` at the configured service, without sending a request.
    pub(super) fn open(location: &str, options: &Options) -> Result<Self> {
        let backup = &options.backup;
        let location = location.trim_start_matches("s3://").trim_matches('/');
        let (name, prefix) = location.split_once('/').unwrap_or((location, ""));
        let region = backup.s3_region.clone().unwrap_or_else(|| "us-east-1".into());
        // The wildcard certificate of AWS does not cover a bucket's name with dots.
        let is_host_name = backup.s3_endpoint.is_none() && !name.contains('.');
        let is_host_name = backup.s3_url_style.map_or(is_host_name, |style| style == Addressing::VirtualHost);
        let style = if is_host_name { UrlStyle::VirtualHost } else { UrlStyle::Path };
        if let Some((value, why)) = backup.invalid_values().into_iter().next() {
            return Err(Error::Refused(format!("backup {value:?}: {why}")));
        }
        let endpoint =
            backup.s3_endpoint.clone().unwrap_or_else(|| format!("https://s3.{region}.amazonaws.com"));
        let s3 = endpoint
            .parse()
            .ok()
            .and_then(|url| rusty_s3::Bucket::new(url, style, name.to_owned(), region).ok());
        let s3 = s3.filter(|_| !name.is_empty()).ok_or_else(|| {
            Error::Refused(format!(
                "the bucket {name:?} at {endpoint:?} is not a valid URL: s3-bucket is NAME[/PREFIX], and s3-endpoint is \
                 a URL such as https://s3.example.com:9000"
            ))
        })?;
        let root = Self {
            credentials: credentials::read(backup.credentials_file())?,
            agent: transport::agent(&s3, options)?,
            s3,
            prefix: String::new(),
            patience: Patience::USUAL,
            part_bytes: backup.part_bytes(),
        };
        Ok(if prefix.is_empty() { root } else { root.folder(prefix) })
    }

    /// A subfolder.
    pub fn folder(&self, name: &str) -> Self {
        Self { prefix: format!("{}{name}/", self.prefix), ..self.clone() }
    }

    pub(super) fn with(&self, patience: Patience) -> Self {
        Self { patience, ..self.clone() }
    }

    /// The `s3://` URL of a key, for messages.
    pub fn url(&self, key: &str) -> String {
        format!("s3://{}/{}{key}", self.s3.name(), self.prefix)
    }

    /// All objects below this folder, and the time by the service's clock.
    pub fn list(&self) -> Result<(Vec<Entry>, Option<Timestamp>)> {
        let mut entries = Vec::new();
        let now = self.pages(None, |page| {
            entries.extend(page.contents.into_iter().filter_map(|object| {
                let key = object.key.strip_prefix(&self.prefix)?.to_owned();
                Some(Entry { key, size: object.size?, modified: object.last_modified?.parse().ok()? })
            }));
        })?;
        Ok((entries, now))
    }

    /// The names of the subfolders.
    pub fn folders(&self) -> Result<BTreeSet<String>> {
        let mut names = BTreeSet::new();
        let name = |key: String| Some(key.strip_prefix(&self.prefix)?.split_once('/')?.0.to_owned());
        self.pages(Some("/"), |page| {
            // A service that ignores the delimiter lists the objects instead.
            let objects = page.contents.into_iter().map(|object| object.key);
            let folders = page.common_prefixes.into_iter().map(|common| common.prefix);
            names.extend(folders.chain(objects).filter_map(name));
        })?;
        Ok(names)
    }

    /// Visits the pages of a listing, and returns the time by the service's clock.
    fn pages(&self, delimiter: Option<&str>, mut visit: impl FnMut(Page)) -> Result<Option<Timestamp>> {
        let mut token = String::new();
        let mut seen = BTreeSet::new();
        loop {
            let (page, now) = self.retry("list", "", || self.page(delimiter, &token))?;
            let next = page.next_continuation_token.clone();
            let is_last = !page.is_truncated.unwrap_or(!next.is_empty());
            visit(page);
            if is_last {
                return Ok(now);
            }
            if next.is_empty() || !seen.insert(next.clone()) {
                let why = "the service does not continue its listing: it must support ListObjectsV2";
                return Err(self.failed("list", "", &Failure::new(Cause::Other, why)).error);
            }
            token = next;
        }
    }

    fn page(&self, delimiter: Option<&str>, token: &str) -> Attempt<(Page, Option<Timestamp>)> {
        let mut action = self.s3.list_objects_v2(Some(&self.credentials));
        // Services differ in how they encode keys, and XML can carry all of Trireme's.
        action.query_mut().remove("encoding-type");
        action.with_prefix(self.prefix.as_str());
        if let Some(delimiter) = delimiter {
            action.query_mut().insert("delimiter", delimiter);
        }
        if !token.is_empty() {
            action.with_continuation_token(token);
        }
        let mut answer = self.send(action, &[], None)?;
        match document(&mut answer)? {
            Document::Page(page) => Ok((page, time(&answer, "date"))),
            _ => Err(Failure::not_s3()),
        }
    }

    /// Whether an object exists. Fails if the bucket does not.
    pub fn has(&self, key: &str) -> Result<bool> {
        let (found, _) = Self { prefix: self.object(key), ..self.clone() }.list()?;
        Ok(found.iter().any(|entry| entry.key.is_empty()))
    }

    /// The arguments and the environment with which restic uses this folder as its repository.
    pub fn for_restic(&self, options: &Options) -> (Vec<String>, Vec<(&'static str, String)>) {
        let (name, origin) = (self.s3.name(), self.s3.base_url().origin().ascii_serialization());
        let is_path = self.s3.base_url().path().trim_matches('/').ends_with(name);
        let service = if is_path { origin } else { origin.replacen(&format!("//{name}."), "//", 1) };
        let mut arguments = vec![
            format!("--repo=s3:{service}/{name}/{}", self.prefix.trim_end_matches('/')),
            format!("--option=s3.region={}", self.s3.region()),
            format!("--option=s3.bucket-lookup={}", if is_path { "path" } else { "dns" }),
        ];
        arguments.extend(options.backup.s3_ca_file.iter().map(|file| format!("--cacert={}", file.display())));
        let has_proxy = self.agent.config().proxy().is_some();
        let environment = [
            ("AWS_ACCESS_KEY_ID", Some(self.credentials.key())),
            ("AWS_SECRET_ACCESS_KEY", Some(self.credentials.secret())),
            ("AWS_SESSION_TOKEN", self.credentials.token()),
            ("HTTP_PROXY", options.http_proxy.as_deref().filter(|_| has_proxy)),
            ("HTTPS_PROXY", options.https_proxy.as_deref().filter(|_| has_proxy)),
        ];
        (
            arguments,
            environment.into_iter().filter_map(|(name, value)| Some((name, value?.to_owned()))).collect(),
        )
    }

    /// The size and the time of an object, as far as the service states them.
    pub(super) fn entry(&self, key: &str) -> Result<Entry> {
        let object = self.object(key);
        // The response to a HEAD request would give no reason for a failure.
        let action = || self.s3.get_object(Some(&self.credentials), &object);
        let answer = self.retry("download", key, || self.send(action(), &[], None))?;
        Ok(Entry {
            key: key.into(),
            size: answer.body().content_length().unwrap_or_default(),
            modified: time(&answer, "last-modified").unwrap_or_default(),
        })
    }

    /// Deletes an object. Returns the service's reason if it declines, as it may for a locked object.
    pub fn delete(&self, key: &str) -> Result<Option<String>> {
        let object = self.object(key);
        let action = || self.s3.delete_object(Some(&self.credentials), &object);
        match self.retry("delete", key, || self.send(action(), &[], None)) {
            Ok(_) | Err(Failed { cause: Cause::Missing, .. }) => Ok(None),
            Err(Failed { cause: Cause::Declined, error, .. }) => Ok(Some(error.to_string())),
            Err(failed) => Err(failed.error),
        }
    }

    fn object(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }
}
