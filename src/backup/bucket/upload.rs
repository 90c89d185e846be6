//! Uploads to a bucket. Every request carries `Content-MD5`, which the service verifies and Object Lock requires.
//! A large object is sent in parts, of which one at a time is in memory.

use std::{fs, io::Read, path::Path};

use base64::{Engine, engine::general_purpose::STANDARD};
use host_base::Result;
use md5::Md5;
use rusty_s3::actions::CreateMultipartUpload;
use sha2::{Digest, Sha256};

use super::{Bucket, Failure, NOT_S3, SHA256_HEADER, error_message, header};

/// S3 allows 10,000 parts. The rest is a margin for the overhead of encryption.
const MAX_PARTS: u64 = 9000;
/// The attempts for each part, so that one lost connection does not restart a large upload.
const PART_ATTEMPTS: u32 = 3;

fn content_md5(bytes: &[u8]) -> (&'static str, String) {
    ("content-md5", STANDARD.encode(Md5::digest(bytes)))
}

impl Bucket {
    /// Stores bytes under a key.
    pub(crate) fn put(&self, key: &str, bytes: &[u8]) -> Result<()> {
        let object = self.object(key);
        let headers = [content_md5(bytes), (SHA256_HEADER, hex::encode(Sha256::digest(bytes)))];
        self.call(
            "upload",
            key,
            self.s3.put_object(Some(&self.credentials), &object),
            &headers,
            Some(bytes),
        )?;
        Ok(())
    }

    /// Stores a stream of about `size` bytes in parts. A failed upload is aborted. `journal` names the upload while it
    /// is under way, for [`Self::abort_interrupted`].
    pub(crate) fn put_in_parts(
        &self,
        key: &str,
        size: u64,
        sha256: Option<String>,
        stream: impl Read,
        journal: &Path,
    ) -> Result<()> {
        let object = self.object(key);
        let action = self.s3.create_multipart_upload(Some(&self.credentials), &object);
        let headers = Vec::from_iter(sha256.map(|sum| (SHA256_HEADER, sum)));
        let text = self.call("upload", key, action, &headers, Some(&[]))?.body_mut().read_to_string();
        let created = CreateMultipartUpload::parse_response(&text.unwrap_or_default());
        let created = created.map_err(|_| self.failure("upload", key, NOT_S3))?;
        let id = created.upload_id();
        let _ = fs::write(journal, format!("{key}\n{id}"));
        let sent = self.send_parts(key, id, self.part_bytes.max(size.div_ceil(MAX_PARTS)), stream);
        let done = sent.and_then(|tags| self.complete(key, id, &tags));
        match done {
            Ok(()) => drop(fs::remove_file(journal)),
            Err(_) => self.abort_interrupted(journal),
        }
        done
    }

    /// Aborts the upload that `journal` names, because the service keeps and bills its parts.
    pub(crate) fn abort_interrupted(&self, journal: &Path) {
        let text = fs::read_to_string(journal).unwrap_or_default();
        let Some((key, id)) = text.split_once('\n') else { return };
        let object = self.object(key);
        let action = self.s3.abort_multipart_upload(Some(&self.credentials), &object, id);
        if !self
            .call("abort the upload of", key, action, &[], None)
            .is_err_and(|failure| is_transient(&failure))
        {
            let _ = fs::remove_file(journal);
        }
    }

    /// Returns the parts' ETags.
    fn send_parts(&self, key: &str, id: &str, part_bytes: u64, mut stream: impl Read) -> Result<Vec<String>> {
        let (mut tags, mut part) = (Vec::new(), Vec::new());
        for number in 1..=u16::MAX {
            part.clear();
            let read = stream.by_ref().take(part_bytes).read_to_end(&mut part);
            if read.map_err(|why| self.failure("upload", key, why))? == 0 {
                break;
            }
            tags.push(self.send_part(key, id, number, &part)?);
        }
        Ok(tags)
    }

    fn send_part(&self, key: &str, id: &str, number: u16, part: &[u8]) -> Result<String> {
        let (object, headers, mut attempt) = (self.object(key), [content_md5(part)], 1);
        loop {
            let action = self.s3.upload_part(Some(&self.credentials), &object, number, id);
            match self.call("upload", key, action, &headers, Some(part)) {
                Ok(answer) => {
                    return header(&answer, "etag").ok_or_else(|| self.failure("upload", key, NOT_S3));
                }
                Err(failure) if is_transient(&failure) && attempt < PART_ATTEMPTS => attempt += 1,
                Err(failure) => return Err(failure.error),
            }
        }
    }

    fn complete(&self, key: &str, id: &str, tags: &[String]) -> Result<()> {
        let object = self.object(key);
        let action = || {
            self.s3.complete_multipart_upload(
                Some(&self.credentials),
                &object,
                id,
                tags.iter().map(String::as_str),
            )
        };
        let mut answer = self.call("upload", key, action(), &[], Some(action().body().as_bytes()))?;
        let text = answer.body_mut().read_to_string().map_err(|why| self.failure("upload", key, why))?;
        // The service sends the status 200 before it knows the outcome.
        if text.contains("<CompleteMultipartUploadResult") {
            return Ok(());
        }
        Err(self.failure(
            "upload",
            key,
            error_message(http::StatusCode::INTERNAL_SERVER_ERROR, &text, "upload"),
        ))
    }
}

fn is_transient(failure: &Failure) -> bool {
    failure.status.is_none_or(|status| status >= 500)
}
