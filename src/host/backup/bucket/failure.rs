//! Why a request to a bucket has failed, whether it may succeed later, and what a user can do.

use std::io;

use host_base::shorten;
use http::StatusCode;

use super::xml::Refusal;

/// One attempt's failure.
#[derive(Debug)]
pub(super) struct Failure {
    pub(super) cause: Cause,
    /// The reason and the remedy.
    pub(super) why: String,
}

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(crate) enum Cause {
    /// The network or the service has failed, and the same request may succeed.
    Transient,
    /// The object or the upload does not exist.
    Missing,
    /// The object exists, but is in cold storage or differs from what was uploaded.
    Unusable,
    /// The service declines the request.
    Declined,
    /// The options are wrong, or this host has failed.
    Other,
}

const FULL: &str = "free space in the bucket, or lower keep and archive-retention";
const COLD: &str = "the object is in cold storage: restore it with the service's tools, and remove the lifecycle rule that \
                    moves objects there";
const EXPIRED: &str = "the temporary credentials have expired: put new ones into the credentials file, or keys that do \
                       not expire";
const CLOCK: &str = "set this host's clock";
const REGION: &str = "set s3-region to the bucket's region";
const ENDPOINT: &str = "check s3-endpoint and s3-region";
const HOST_NAME: &str = "set s3-url-style to virtual-host";
const CHANGED: &str = "the data was changed on its way to the service";
const CREDENTIALS: &str =
    "check the credentials, their permissions, the bucket's quota and this host's clock";
const UNAVAILABLE: &str = "the service is overloaded or failing: check its state";

/// Parts of error codes, with their causes and remedies. The first match counts, whatever the status is.
const CODES: [(&str, Cause, &str); 22] = [
    ("NoSuchKey", Cause::Missing, ""),
    ("NoSuchUpload", Cause::Missing, ""),
    ("NoSuchBucket", Cause::Other, "create the bucket, or correct s3-bucket"),
    ("InvalidObjectState", Cause::Unusable, COLD),
    ("ExpiredToken", Cause::Other, EXPIRED),
    ("TokenRefreshRequired", Cause::Other, EXPIRED),
    ("InvalidToken", Cause::Other, "correct or remove AWS_SESSION_TOKEN in the credentials file"),
    ("InvalidAccessKeyId", Cause::Other, "check the credentials: the service does not know their key"),
    ("SignatureDoesNotMatch", Cause::Other, "check the credentials: the secret is not that of the key"),
    ("RequestTimeTooSkewed", Cause::Other, CLOCK),
    ("AuthorizationQueryParametersError", Cause::Other, REGION),
    ("AuthorizationHeaderMalformed", Cause::Other, REGION),
    ("SecondLevelDomainForbidden", Cause::Other, HOST_NAME),
    ("PathStyle", Cause::Other, HOST_NAME),
    ("Quota", Cause::Declined, FULL),
    ("Full", Cause::Declined, FULL),
    ("Space", Cause::Declined, FULL),
    ("Digest", Cause::Transient, CHANGED),
    ("IncompleteBody", Cause::Transient, CHANGED),
    ("RequestTimeout", Cause::Transient, "check the network to the service"),
    ("OperationAborted", Cause::Transient, UNAVAILABLE),
    ("SlowDown", Cause::Transient, UNAVAILABLE),
];

impl Failure {
    pub(super) fn new(cause: Cause, why: impl ToString) -> Self {
        Self { cause, why: why.to_string() }
    }

    pub(super) fn not_s3() -> Self {
        Self::new(Cause::Other, "the response is not from an S3 service: check s3-endpoint")
    }

    /// The failure in an error response.
    pub(super) fn of_response(status: StatusCode, refusal: &Refusal, is_deletion: bool) -> Self {
        let known = CODES.iter().find(|(part, ..)| refusal.code.contains(part));
        let (cause, remedy) = match (known, status.as_u16()) {
            (Some((_, cause, remedy)), _) => (*cause, *remedy),
            (_, 404) if is_deletion => (Cause::Missing, ""),
            (_, 507) => (Cause::Declined, FULL),
            (_, 501) => (Cause::Declined, "the service lacks this part of S3"),
            (_, 408 | 429 | 500..) => (Cause::Transient, UNAVAILABLE),
            // Services answer in many ways for a locked object.
            (_, 400 | 403 | 405 | 409 | 423) if is_deletion => (Cause::Declined, ""),
            (_, 301 | 307 | 400 | 404) => (Cause::Other, ENDPOINT),
            (_, 401 | 403) => (Cause::Declined, CREDENTIALS),
            _ => (Cause::Other, ""),
        };
        let mut why = if refusal.code.is_empty() { status.to_string() } else { shorten(&refusal.code) };
        if !refusal.message.is_empty() {
            why += &format!(" ({})", shorten(&refusal.message));
        }
        if !remedy.is_empty() {
            why += &format!(": {remedy}");
        }
        Self { cause, why: host_base::printable(&why) }
    }
}

impl From<ureq::Error> for Failure {
    fn from(error: ureq::Error) -> Self {
        match error {
            // The message would quote the signed URL.
            ureq::Error::BadUri(_) | ureq::Error::Http(_) => {
                Self::new(Cause::Other, "the URL is not valid: check s3-endpoint")
            }
            ureq::Error::Io(error) => error.into(),
            error => Self::new(Cause::Transient, error),
        }
    }
}

/// For errors of the connection.
impl From<io::Error> for Failure {
    fn from(error: io::Error) -> Self {
        use rustls::{CertificateError as Invalid, Error as Tls};

        let remedy = match error.get_ref().and_then(|inner| inner.downcast_ref::<Tls>()) {
            Some(Tls::InvalidCertificate(
                Invalid::NotValidForName | Invalid::NotValidForNameContext { .. },
            )) => "s3-endpoint must have a name or an address from the certificate's subjectAltName",
            Some(Tls::InvalidCertificate(
                Invalid::Expired
                | Invalid::ExpiredContext { .. }
                | Invalid::NotValidYet
                | Invalid::NotValidYetContext { .. },
            )) => "renew the service's certificate, or set this host's clock",
            Some(Tls::InvalidCertificate(_)) => {
                "name the service's CA certificate, or its self-signed one, with s3-ca-file. If it is named, issue the \
                 service's certificate again, with a subjectAltName"
            }
            Some(Tls::InvalidMessage(_)) => "the service may speak plain HTTP: check s3-endpoint",
            _ => return Self::new(Cause::Transient, error),
        };
        Self::new(Cause::Other, format!("{error}: {remedy}"))
    }
}
