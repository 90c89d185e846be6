//! An S3 bucket: list, get and delete; `upload.rs` puts. Requests are signed URLs, which never appear in an error.

#[cfg(test)]
pub(super) mod mock;
#[cfg(test)]
mod tests;
mod upload;

use std::{
    fmt::Display,
    io::{Read, Write},
    net::IpAddr,
    path::Path,
    time::Duration,
};

use host_base::{Error, Result, os::exec::shorten};
use host_config::{backup::Addressing, options::Options};
use http::{Request, Response};
use ipnet::IpNet;
use jiff::{Timestamp, fmt::rfc2822::DateTimeParser};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use rusty_s3::{Credentials, S3Action, UrlStyle, actions::ListObjectsV2};
use sha2::{Digest, Sha256};
use ureq::{
    Agent, Body, Proxy,
    tls::{Certificate, RootCerts, TlsConfig},
};

use super::{credentials, folder::Entry};

/// The timeout for connecting, and for each read and write.
const IO_TIMEOUT: Duration = Duration::from_secs(30);
/// The validity of a signature, long enough to tolerate clock skew.
const SIGNATURE_TTL: Duration = Duration::from_secs(900);
/// The metadata header in which an object keeps the SHA-256 of its contents.
const SHA256_HEADER: &str = "x-amz-meta-sha256";

/// The headers of a request, which its signature covers.
type Headers<'a> = &'a [(&'static str, String)];

/// A folder of a bucket.
#[derive(Clone)]
pub(super) struct Bucket {
    s3: rusty_s3::Bucket,
    /// Empty, or with a trailing slash.
    prefix: String,
    credentials: Credentials,
    agent: Agent,
    /// The size above which an object is uploaded in parts, and the least size of those.
    pub(super) part_bytes: u64,
}

/// A request that failed.
struct Failure {
    /// The status of the response, if there was one.
    status: Option<u16>,
    error: Error,
}

impl From<Failure> for Error {
    fn from(failure: Failure) -> Self {
        failure.error
    }
}

impl Bucket {
    /// Opens the bucket and prefix given by `--backup-s3-bucket`; `None` if that option is not set.
    pub(super) fn from_options(options: &Options) -> Result<Option<Self>> {
        options.backup.s3_bucket.as_deref().map(|location| Self::open(location, options)).transpose()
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
        let file = backup.s3_credentials_file.as_deref().unwrap_or(Path::new("/root/.aws/credentials"));
        let (credentials, agent) = (credentials::read(file)?, http_agent(&s3, options)?);
        let root = Self { s3, prefix: String::new(), credentials, agent, part_bytes: backup.part_bytes() };
        Ok(if prefix.is_empty() { root } else { root.folder(prefix) })
    }

    /// A subfolder.
    pub(super) fn folder(&self, name: &str) -> Self {
        Self { prefix: format!("{}{name}/", self.prefix), ..self.clone() }
    }

    /// The `s3://` URL of a key, for messages.
    pub(super) fn url(&self, key: &str) -> String {
        format!("s3://{}/{}{key}", self.s3.name(), self.prefix)
    }

    /// All objects below this folder, and the time by the service's clock.
    pub(super) fn list(&self) -> Result<(Vec<Entry>, Option<Timestamp>)> {
        let (mut entries, mut token) = (Vec::new(), None::<String>);
        loop {
            let mut action = self.s3.list_objects_v2(Some(&self.credentials));
            action.with_prefix(self.prefix.as_str());
            if let Some(token) = token {
                action.with_continuation_token(token);
            }
            let mut answer = self.call("list", "", action, &[], None)?;
            let text = answer.body_mut().read_to_string().map_err(|why| self.failure("list", "", why))?;
            let page = ListObjectsV2::parse_response(&text).map_err(|_| self.failure("list", "", NOT_S3))?;
            entries.extend(page.contents.into_iter().filter_map(|object| {
                let key = object.key.strip_prefix(&self.prefix)?.to_owned();
                Some(Entry { key, size: object.size?, modified: object.last_modified?.parse().ok()? })
            }));
            token = page.next_continuation_token;
            if token.is_none() {
                let date = header(&answer, "date");
                return Ok((entries, date.and_then(|date| DateTimeParser::new().parse_timestamp(date).ok())));
            }
        }
    }

    /// Whether an object exists. Fails if the bucket does not.
    pub(super) fn has(&self, key: &str) -> Result<bool> {
        let (found, _) = Self { prefix: self.object(key), ..self.clone() }.list()?;
        Ok(found.iter().any(|entry| entry.key.is_empty()))
    }

    /// The arguments and the environment with which restic uses this folder as its repository.
    pub(super) fn for_restic(&self, options: &Options) -> (Vec<String>, Vec<(&'static str, String)>) {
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

    /// The size of an object; 0 if the service does not say.
    pub(super) fn size(&self, key: &str) -> Result<u64> {
        let object = self.object(key);
        // The response to a HEAD request would give no reason for a failure.
        let answer =
            self.call("download", key, self.s3.get_object(Some(&self.credentials), &object), &[], None)?;
        Ok(answer.body().content_length().unwrap_or_default())
    }

    /// Copies an object to a writer, and compares it with the SHA-256 that was uploaded with it, if any.
    pub(super) fn get(&self, key: &str, to: &mut impl Write) -> Result<()> {
        let object = self.object(key);
        let action = self.s3.get_object(Some(&self.credentials), &object);
        let mut answer = self.call("download", key, action, &[], None)?;
        let expected = header(&answer, SHA256_HEADER);
        let (mut body, mut digest, mut buffer) =
            (answer.body_mut().as_reader(), Sha256::new(), vec![0; 1 << 16]);
        loop {
            let count = body.read(&mut buffer).map_err(|why| self.failure("download", key, why))?;
            if count == 0 {
                break;
            }
            digest.update(&buffer[..count]);
            to.write_all(&buffer[..count]).map_err(Error::file("write a local copy of", self.url(key)))?;
        }
        if expected.is_some_and(|expected| expected != hex::encode(digest.finalize())) {
            let why = "its SHA-256 is not the one that was uploaded: try again, or use another copy";
            return Err(self.failure("download", key, why));
        }
        Ok(())
    }

    /// Deletes an object. Returns the service's reason if it declines, as it may for a locked object.
    pub(super) fn delete(&self, key: &str) -> Result<Option<String>> {
        let object = self.object(key);
        let action = self.s3.delete_object(Some(&self.credentials), &object);
        match self.call("delete", key, action, &[], None) {
            Ok(_) | Err(Failure { status: Some(404), .. }) => Ok(None),
            Err(Failure { status: Some(400 | 403 | 405 | 409 | 423), error }) => Ok(Some(error.to_string())),
            Err(failure) => Err(failure.error),
        }
    }

    fn object(&self, key: &str) -> String {
        format!("{}{key}", self.prefix)
    }

    fn call<'a, A: S3Action<'a>>(
        &self,
        verb: &str,
        key: &str,
        mut action: A,
        headers: Headers<'_>,
        body: Option<&[u8]>,
    ) -> std::result::Result<Response<Body>, Failure> {
        headers.iter().for_each(|(name, value)| action.headers_mut().insert(*name, value.clone()));
        let request = Request::builder().method(A::METHOD.to_str()).uri(action.sign(SIGNATURE_TTL).as_str());
        let mut request = headers.iter().fold(request, |request, (name, value)| request.header(*name, value));
        if body.is_some_and(|bytes| bytes.len() > 1 << 16) {
            // The service can then reject a large upload with a reason before the body is sent.
            request = request.header("expect", "100-continue");
        }
        let sent = match body {
            Some(bytes) => request.body(bytes).map(|request| self.agent.run(request)),
            None => request.body(()).map(|request| self.agent.run(request)),
        };
        let failed = |status, why: String| Failure { status, error: self.failure(verb, key, why) };
        let mut answer = match sent {
            Ok(Ok(answer)) => answer,
            Err(_) | Ok(Err(ureq::Error::BadUri(_))) => {
                return Err(failed(None, "the URL is not valid: check s3-endpoint".into()));
            }
            Ok(Err(why)) => return Err(failed(None, why.to_string())),
        };
        if answer.status().is_success() {
            return Ok(answer);
        }
        let text = answer.body_mut().read_to_string().unwrap_or_default();
        Err(failed(Some(answer.status().as_u16()), error_message(answer.status(), &text, verb)))
    }

    fn failure(&self, verb: &str, key: &str, why: impl Display) -> Error {
        let service = self.s3.base_url().origin().ascii_serialization();
        let route = if self.agent.config().proxy().is_some() { " through the proxy" } else { "" };
        Error::Refused(format!("cannot {verb} {} at {service}{route}: {why}", self.url(key)))
    }
}

fn header(answer: &Response<Body>, name: &str) -> Option<String> {
    Some(answer.headers().get(name)?.to_str().ok()?.to_owned())
}

/// The message and remedy for an S3 error response. The rest of the response is left out, because it may quote the request.
fn error_message(status: http::StatusCode, xml: &str, verb: &str) -> String {
    let element = |name: &str| Some(xml.split_once(&format!("<{name}>"))?.1.split_once('<')?.0);
    let code = element("Code").map_or_else(|| status.to_string(), shorten);
    let message = element("Message").map(|text| format!(" ({})", shorten(text))).unwrap_or_default();
    let advice = match status.as_u16() {
        _ if code == "NoSuchBucket" => ": create the bucket, or correct s3-bucket",
        _ if ["Quota", "Full", "Space"].iter().any(|word| code.contains(word)) => BUCKET_FULL_ADVICE,
        _ if code.ends_with("Digest") => ": the data was changed on its way to the service",
        _ if code == "SecondLevelDomainForbidden" || code.contains("PathStyle") => {
            ": set s3-url-style to virtual-host"
        }
        400..500 if verb == "delete" => "",
        301 | 307 | 400 => ": check s3-endpoint and s3-region",
        401 | 403 => ": check the credentials, their permissions, the bucket's quota and this host's clock",
        500.. => ": check the service and its free space",
        _ => "",
    };
    format!("{code}{message}{advice}")
}

const NOT_S3: &str = "the response is not from an S3 service: check s3-endpoint";
const BUCKET_FULL_ADVICE: &str = ": free space in the bucket, or lower keep and archive-retention";

fn http_agent(s3: &rusty_s3::Bucket, options: &Options) -> Result<Agent> {
    let url = s3.base_url();
    let is_tls = url.scheme() == "https";
    let proxy = if is_tls { &options.https_proxy } else { &options.http_proxy };
    let proxy =
        proxy.as_deref().filter(|_| !bypasses_proxy(url.host_str().unwrap_or_default(), &options.no_proxy));
    // The URL of a proxy may hold a password.
    let wrong = |_| Error::Refused("the option http-proxy or https-proxy is not a URL".into());
    let roots = if is_tls { root_certificates(options.backup.s3_ca_file.as_deref())? } else { Vec::new() };
    let config = Agent::config_builder()
        .proxy(proxy.map(Proxy::new).transpose().map_err(wrong)?)
        .tls_config(TlsConfig::builder().root_certs(RootCerts::new_with_certs(&roots)).build())
        .http_status_as_error(false)
        .max_redirects(0)
        .user_agent("trireme")
        .timeout_resolve(Some(IO_TIMEOUT))
        .timeout_connect(Some(IO_TIMEOUT))
        .timeout_per_read(Some(IO_TIMEOUT))
        .timeout_per_write(Some(IO_TIMEOUT));
    Ok(config.build().into())
}

fn root_certificates(file: Option<&Path>) -> Result<Vec<Certificate<'static>>> {
    let found = match file {
        None => rustls_native_certs::load_native_certs().certs,
        Some(file) => {
            let pem = std::fs::read(file).map_err(Error::file("read the bucket's CA file", file))?;
            CertificateDer::pem_slice_iter(&pem).flatten().collect()
        }
    };
    if found.is_empty() {
        let name = file.map_or_else(|| "this system".into(), |file| file.display().to_string());
        return Err(Error::Refused(format!(
            "{name} has no CA certificates: name a PEM file with s3-ca-file"
        )));
    }
    Ok(found.iter().map(|der| Certificate::from_der(der).to_owned()).collect())
}

/// Whether a host bypasses the proxy, by Go's rules for `NO_PROXY`.
fn bypasses_proxy(host: &str, no_proxy: &[String]) -> bool {
    let host = host.trim_matches(['[', ']']);
    let address = host.parse::<IpAddr>().ok();
    let covers = |entry: &String| {
        let domain = entry.trim().trim_start_matches(['*', '.']).to_ascii_lowercase();
        match entry.parse::<IpNet>() {
            Ok(network) => address.is_some_and(|address| network.contains(&address)),
            Err(_) => entry == "*" || host == domain || host.ends_with(&format!(".{domain}")),
        }
    };
    host == "localhost" || address.is_some_and(|address| address.is_loopback()) || no_proxy.iter().any(covers)
}
