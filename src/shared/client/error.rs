//! Request errors that are safe to log, and which of them mean an outage.

use std::{error::Error as StdError, fmt};

use meta::phrase::Phrase;

/// The `reason` of the Status that kube-rs makes from an error response whose body is not a Status.
const NOT_A_STATUS: &str = "Failed to parse error data";

/// The internal errors with which an API server reports that something it needs is down.
const OUTAGES: [Phrase; 3] = [Phrase::WebhookFailed, Phrase::ConversionFailed, Phrase::StoreFull];

/// Whether a request failed because the API server, its store or a webhook is unavailable, and not because of the
/// request's object.
#[must_use]
pub fn is_outage(error: &kube::Error) -> bool {
    match error {
        kube::Error::Api(status) if status.code == 500 => {
            OUTAGES.iter().any(|outage| outage.is_in(&status.message))
        }
        kube::Error::Api(status) => matches!(status.code, 429 | 502..=504),
        kube::Error::HyperError(_) | kube::Error::Service(_) | kube::Error::ReadEvents(_) => true,
        _ => false,
    }
}

/// A kube-rs error that never quotes the response body. kube-rs's own message does, and bodies may contain
/// secrets.
pub struct RequestError(kube::Error);

impl From<kube::Error> for RequestError {
    fn from(error: kube::Error) -> Self {
        Self(error)
    }
}

impl RequestError {
    /// The HTTP status of the API server's answer, if it answered with an error.
    #[must_use]
    pub fn code(&self) -> Option<u16> {
        if let kube::Error::Api(status) = &self.0 { Some(status.code) } else { None }
    }
}

impl fmt::Display for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.0 {
            // The body is not a Status, so it came from a proxy or load balancer.
            kube::Error::Api(status) if status.reason == NOT_A_STATUS => {
                write!(f, "HTTP status {} without a reason", status.code)
            }
            kube::Error::Api(status) => write!(f, "{} ({})", status.message, status.code),
            kube::Error::SerdeError(error) => {
                write!(
                    f,
                    "cannot decode the response: invalid data at line {} column {}",
                    error.line(),
                    error.column()
                )
            }
            kube::Error::FromUtf8(_) => f.write_str("cannot decode the response: invalid UTF-8"),
            other => other.fmt(f),
        }
    }
}

impl fmt::Debug for RequestError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

impl StdError for RequestError {
    fn source(&self) -> Option<&(dyn StdError + 'static)> {
        match &self.0 {
            kube::Error::Api(_) | kube::Error::SerdeError(_) | kube::Error::FromUtf8(_) => None,
            other => other.source(),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use kube::core::Status;

    #[test]
    fn answers_are_not_quoted() {
        let check = |error: kube::Error, expect: &str| {
            let error = RequestError(error);
            assert_eq!((error.to_string(), format!("{error:?}")), (expect.into(), expect.into()));
            assert!(error.source().is_none());
        };
        let wrong = serde_json::from_str::<i32>("\"hunter2\"").unwrap_err();
        check(kube::Error::SerdeError(wrong), "cannot decode the response: invalid data at line 1 column 9");
        let page = Status::failure("<html>hunter2</html>", "Failed to parse error data").with_code(502);
        check(kube::Error::Api(page.boxed()), "HTTP status 502 without a reason");
        assert_eq!(RequestError(kube::Error::LinesCodecMaxLineLengthExceeded).code(), None);
        let refused = Status::failure("pods \"a\" not found", "NotFound").with_code(404);
        check(kube::Error::Api(refused.boxed()), "pods \"a\" not found (404)");
    }

    #[test]
    fn outages_are_told_from_bad_objects() {
        let check = |code: u16, message: &str, expect: bool| {
            let error = kube::Error::Api(Status::failure(message, "").with_code(code).boxed());
            assert_eq!(is_outage(&error), expect, "{code} {message}");
        };
        check(503, "the store is not available", true);
        check(500, "Internal error occurred: failed calling webhook \"a\": connection refused", true);
        check(500, "etcdserver: mvcc: database space exceeded", true);
        check(500, "Internal error occurred: unable to transform key", false);
        check(422, "Invalid value: \"failed calling webhook\"", false);
        check(403, "exceeded quota", false);
        assert!(is_outage(&kube::Error::Service("connection refused".into())));
    }
}
