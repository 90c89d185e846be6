//! Sends one request to a bucket, and repeats it after a transient failure. No other code retries.

use std::time::{Duration, Instant};

use backon::{BlockingRetryable, ExponentialBuilder};
use host_base::Error;
use http::{Request, Response};
use rusty_s3::S3Action;
use ureq::{AsSendBody, Body};

use super::{
    Bucket, Failed,
    failure::{Cause, Failure},
    xml::{self, Document, Refusal},
};

/// The validity of a signature, long enough to tolerate clock skew.
const SIGNATURE_TTL: Duration = Duration::from_secs(900);
/// The retries that a request gets however long its attempts take, as those of a large part on a slow link do.
const MIN_RETRIES: usize = 2;
/// The size above which the service is asked to accept an upload before its body is sent.
const LARGE_BODY_BYTES: usize = 64 << 10;

/// The headers of a request, which its signature covers.
pub(super) type Headers<'a> = &'a [(&'static str, String)];
pub(super) type Attempt<T> = Result<T, Failure>;

/// How long a request is tried.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Patience {
    /// The timeout for connecting, and for each read and write.
    pub(crate) timeout: Duration,
    /// The pause before the first retry. It doubles, up to 64 times that.
    pub(crate) pause: Duration,
    pub(crate) retries: usize,
    /// The time after which only the first [`MIN_RETRIES`] begin.
    pub(crate) limit: Duration,
    /// Whether each retry is announced on the standard error.
    pub(crate) is_verbose: bool,
}

impl Patience {
    /// For work that is repeated anyway, and for the first request, which may fail for a wrong option.
    pub(crate) const USUAL: Self = Self {
        timeout: Duration::from_secs(30),
        pause: Duration::from_millis(200),
        retries: 5,
        limit: Duration::from_secs(45),
        is_verbose: false,
    };
    /// For the downloads of a restore.
    pub(crate) const RESTORE: Self =
        Self { retries: 20, limit: Duration::from_secs(300), is_verbose: true, ..Self::USUAL };
}

impl Bucket {
    /// Makes attempts until one has succeeded or failed for good. `verb` and `key` name the request in an error.
    pub(super) fn retry<T>(
        &self,
        verb: &str,
        key: &str,
        attempt: impl FnMut() -> Attempt<T>,
    ) -> Result<T, Failed> {
        let Patience { pause, retries, limit, is_verbose, .. } = self.patience;
        let begun = Instant::now();
        let mut failures = 0;
        let pauses = ExponentialBuilder::new().with_min_delay(pause).with_max_delay(pause * 64);
        attempt
            .retry(pauses.with_max_times(retries).with_jitter())
            .when(|failure| {
                failures += 1;
                failure.cause == Cause::Transient && (failures <= MIN_RETRIES || begun.elapsed() < limit)
            })
            .notify(|failure, _| {
                if is_verbose {
                    eprintln!("warning: {}. Trying again", self.failed(verb, key, failure).error);
                }
            })
            .call()
            .map_err(|failure| self.failed(verb, key, &failure))
    }

    pub(super) fn failed(&self, verb: &str, key: &str, failure: &Failure) -> Failed {
        let service = self.s3.base_url().origin().ascii_serialization();
        let route = if self.agent.config().proxy().is_some() { " through the proxy" } else { "" };
        let text = format!("cannot {verb} {} at {service}{route}: {}", self.url(key), failure.why);
        Failed { cause: failure.cause, error: Error::Refused(text), has_begun: false }
    }

    /// Sends a request once. A response without success is a failure.
    pub(super) fn send<'a, A: S3Action<'a>>(
        &self,
        mut action: A,
        headers: Headers<'_>,
        body: Option<&[u8]>,
    ) -> Attempt<Response<Body>> {
        headers.iter().for_each(|(name, value)| action.headers_mut().insert(*name, value.clone()));
        let method = A::METHOD.to_str();
        let request = Request::builder().method(method).uri(action.sign(SIGNATURE_TTL).as_str());
        let request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        let mut answer = match body {
            Some(bytes) if bytes.len() > LARGE_BODY_BYTES => {
                self.run(request.header("expect", "100-continue"), bytes)
            }
            Some(bytes) => self.run(request, bytes),
            None => self.run(request, ()),
        }?;
        if answer.status().is_success() {
            return Ok(answer);
        }
        let refusal = match xml::parse(&answer.body_mut().read_to_string().unwrap_or_default()) {
            Some(Document::Error(refusal)) => refusal,
            _ => Refusal::default(),
        };
        Err(Failure::of_response(answer.status(), &refusal, method == "DELETE"))
    }

    fn run(
        &self,
        request: http::request::Builder,
        body: impl AsSendBody,
    ) -> Result<Response<Body>, ureq::Error> {
        let timeout = Some(self.patience.timeout);
        let request = self.agent.configure_request(request.body(body)?);
        let request = request.timeout_resolve(timeout).timeout_connect(timeout);
        self.agent.run(request.timeout_per_read(timeout).timeout_per_write(timeout).build())
    }
}

/// Reads the XML of a successful response. A service that takes long sends the status 200 before it knows the outcome.
pub(super) fn document(answer: &mut Response<Body>) -> Attempt<Document> {
    match xml::parse(&answer.body_mut().read_to_string()?).ok_or_else(Failure::not_s3)? {
        Document::Error(refusal) => {
            Err(Failure::of_response(http::StatusCode::INTERNAL_SERVER_ERROR, &refusal, false))
        }
        document => Ok(document),
    }
}

pub(super) fn header(answer: &Response<Body>, name: &str) -> Option<String> {
    Some(answer.headers().get(name)?.to_str().ok()?.to_owned())
}

/// The time in a header.
pub(super) fn time(answer: &Response<Body>, name: &str) -> Option<jiff::Timestamp> {
    jiff::fmt::rfc2822::DateTimeParser::new().parse_timestamp(header(answer, name)?).ok()
}
