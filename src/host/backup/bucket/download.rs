//! Downloads from a bucket. One that breaks off goes on from the byte that it has reached.

use std::io::{self, Read, Write};

use http::StatusCode;
use sha2::{Digest, Sha256};

use super::{
    Bucket, Failed, SHA256_HEADER,
    failure::{Cause, Failure},
    request::{Attempt, header},
};

const BUFFER_BYTES: usize = 64 << 10;

/// The part of an object that has arrived.
#[derive(Default)]
pub(crate) struct Received {
    bytes: u64,
    digest: Sha256,
    /// The object's ETag, by which a replacement is noticed.
    version: Option<String>,
    /// The SHA-256 that was uploaded with the object.
    expected: Option<String>,
}

impl Received {
    /// The beginning of an object, from an earlier download.
    pub(crate) fn from_earlier(mut beginning: impl Read) -> io::Result<Self> {
        let mut digest = digest_io::IoWrapper(Sha256::new());
        Ok(Self { bytes: io::copy(&mut beginning, &mut digest)?, digest: digest.0, ..Self::default() })
    }
}

impl Bucket {
    /// Copies an object to a writer, and returns its SHA-256. Fails if another one was uploaded with it.
    pub fn get(&self, key: &str, to: &mut impl Write) -> Result<String, Failed> {
        self.get_rest(key, Received::default(), to)
    }

    /// As [`Self::get`], for the bytes after those that have arrived. At least one must remain.
    pub(crate) fn get_rest(
        &self,
        key: &str,
        mut received: Received,
        to: &mut impl Write,
    ) -> Result<String, Failed> {
        loop {
            let before = received.bytes;
            // Only the attempts that bring no byte use up the retries.
            let attempt = || match self.receive(key, &mut received, to) {
                Err(failure) if failure.cause == Cause::Transient && received.bytes > before => Ok(false),
                done => done.map(|()| true),
            };
            if self
                .retry("download", key, attempt)
                .map_err(|failed| Failed { has_begun: received.bytes > 0, ..failed })?
            {
                break;
            }
        }
        let sha256 = hex::encode(received.digest.finalize());
        if received.expected.is_some_and(|expected| expected != sha256) {
            let why = "its SHA-256 is not the one that was uploaded: try again, or use another copy";
            return Err(Failed {
                has_begun: true,
                ..self.failed("download", key, &Failure::new(Cause::Unusable, why))
            });
        }
        Ok(sha256)
    }

    fn receive(&self, key: &str, received: &mut Received, to: &mut impl Write) -> Attempt<()> {
        let object = self.object(key);
        let range = (received.bytes > 0).then(|| ("range", format!("bytes={}-", received.bytes)));
        let mut answer =
            self.send(self.s3.get_object(Some(&self.credentials), &object), range.as_slice(), None)?;
        let version = header(&answer, "etag");
        if received.bytes > 0 && received.version.is_some() && received.version != version {
            return Err(Failure::new(Cause::Unusable, "it was replaced during the download: try again"));
        }
        received.version = version;
        received.expected = header(&answer, SHA256_HEADER).or(received.expected.take());
        // A service may ignore the range.
        let known = if answer.status() == StatusCode::PARTIAL_CONTENT { 0 } else { received.bytes };
        let mut body = answer.body_mut().as_reader();
        io::copy(&mut body.by_ref().take(known), &mut io::sink())?;
        let mut buffer = vec![0; BUFFER_BYTES];
        loop {
            let count = body.read(&mut buffer)?;
            if count == 0 {
                return Ok(());
            }
            to.write_all(&buffer[..count]).map_err(|error| {
                Failure::new(Cause::Other, format!("cannot write the local copy: {error}"))
            })?;
            received.digest.update(&buffer[..count]);
            received.bytes += count as u64;
        }
    }
}
