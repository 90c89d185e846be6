//! Uploads to a bucket. Every request carries `Content-MD5`, which the service verifies and Object Lock requires.
//! A large object is sent in parts, of which one at a time is in memory.

use std::{fs, io::Read, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use host_base::{Error, Result};
use md5::Md5;
use sha2::{Digest, Sha256};

use super::{
    Bucket, SHA256_HEADER,
    failure::{Cause, Failure},
    request::{document, header},
    xml::Document,
};

/// S3 allows 10,000 parts. The rest is a margin for the overhead of encryption.
const MAX_PARTS: u64 = 9000;

/// The parts of an upload that the service has.
#[derive(Default)]
struct Parts {
    tags: Vec<String>,
    bytes: u64,
    digest: Sha256,
}

fn content_md5(bytes: &[u8]) -> (&'static str, String) {
    ("content-md5", STANDARD.encode(Md5::digest(bytes)))
}

impl Bucket {
    /// Stores bytes under a key, and returns their SHA-256.
    pub fn put(&self, key: &str, bytes: &[u8]) -> Result<String> {
        let object = self.object(key);
        let sha256 = hex::encode(Sha256::digest(bytes));
        let headers = [content_md5(bytes), (SHA256_HEADER, sha256.clone())];
        let action = || self.s3.put_object(Some(&self.credentials), &object);
        self.retry("upload", key, || self.send(action(), &headers, Some(bytes)))?;
        Ok(sha256)
    }

    /// Stores a stream of about `size` bytes in parts, and returns its SHA-256. A failed upload is aborted. `journal` names
    /// the upload while it is under way, for [`Self::abort_interrupted`].
    pub(crate) fn put_in_parts(
        &self,
        key: &str,
        size: u64,
        sha256: Option<String>,
        stream: impl Read,
        journal: &Path,
    ) -> Result<String> {
        let object = self.object(key);
        let action = || self.s3.create_multipart_upload(Some(&self.credentials), &object);
        let headers = Vec::from_iter(sha256.map(|sum| (SHA256_HEADER, sum)));
        let id = self.retry("upload", key, || {
            match document(&mut self.send(action(), &headers, Some(&[]))?)? {
                Document::Initiated { id } => Ok(id),
                _ => Err(Failure::not_s3()),
            }
        })?;
        let _ = fs::write(journal, format!("{key}\n{id}"));
        let sent = self.send_parts(key, &id, self.part_bytes.max(size.div_ceil(MAX_PARTS)), stream);
        let done = sent.and_then(|parts| self.complete(key, &id, &parts).map(|()| parts.digest.finalize()));
        match done {
            Ok(_) => drop(fs::remove_file(journal)),
            Err(_) => self.abort_interrupted(journal),
        }
        done.map(hex::encode)
    }

    /// Aborts the upload that `journal` names, because the service keeps and bills its parts.
    pub(crate) fn abort_interrupted(&self, journal: &Path) {
        let text = fs::read_to_string(journal).unwrap_or_default();
        let Some((key, id)) = text.split_once('\n') else { return };
        let object = self.object(key);
        let action = || self.s3.abort_multipart_upload(Some(&self.credentials), &object, id);
        let aborted = self.retry("abort the upload of", key, || self.send(action(), &[], None));
        if !aborted.is_err_and(|failed| failed.cause == Cause::Transient) {
            let _ = fs::remove_file(journal);
        }
    }

    fn send_parts(&self, key: &str, id: &str, part_bytes: u64, mut stream: impl Read) -> Result<Parts> {
        let object = self.object(key);
        let mut parts = Parts::default();
        let mut part = Vec::new();
        for number in 1..=u16::MAX {
            part.clear();
            let read = stream.by_ref().take(part_bytes).read_to_end(&mut part);
            if read.map_err(|why| self.failed("upload", key, &Failure::new(Cause::Other, why)))? == 0 {
                break;
            }
            let headers = [content_md5(&part)];
            let action = || self.s3.upload_part(Some(&self.credentials), &object, number, id);
            let send =
                || header(&self.send(action(), &headers, Some(&part))?, "etag").ok_or_else(Failure::not_s3);
            parts.tags.push(self.retry("upload", key, send)?);
            parts.bytes += part.len() as u64;
            parts.digest.update(&part);
        }
        Ok(parts)
    }

    fn complete(&self, key: &str, id: &str, parts: &Parts) -> Result<()> {
        let object = self.object(key);
        let tags = || parts.tags.iter().map(String::as_str);
        let action = || self.s3.complete_multipart_upload(Some(&self.credentials), &object, id, tags());
        let body = action().body().map_err(Error::api("encode the list of parts"))?;
        let send = || match document(&mut self.send(action(), &[], Some(body.as_bytes()))?)? {
            Document::Completed {} => Ok(()),
            _ => Err(Failure::not_s3()),
        };
        match self.retry("upload", key, send) {
            // An attempt whose response was lost has completed it.
            Err(failed) if failed.cause == Cause::Missing && self.entry(key)?.size == parts.bytes => Ok(()),
            done => Ok(done?),
        }
    }
}
