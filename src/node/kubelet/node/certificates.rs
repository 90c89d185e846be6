//! The kubelet's certificates: TLS bootstrap, client certificate rotation, and the serving certificate by CSR.
//!
//! Invariants:
//! - Private keys are generated here, never leave the machine, and are written atomically with mode 0600.
//! - A node whose certificate expired while it was offline bootstraps again; its containers keep running.

use std::{
    fs,
    net::IpAddr,
    os::unix::fs::symlink,
    path::{Path, PathBuf},
    sync::atomic::{AtomicU64, Ordering},
    time::{Duration, Instant},
};

use jiff::Timestamp;
use k8s_openapi::{
    ByteString,
    api::certificates::v1::{CertificateSigningRequest, CertificateSigningRequestSpec},
};
use kube::{Api, api::PostParams};
use rcgen::{CertificateParams, DistinguishedName, DnType, KeyPair};
use serde_json::json;
use tokio_util::sync::CancellationToken;
use x509_parser::{certificate::X509Certificate, extensions::GeneralName, time::ASN1Time};

use crate::{Config, Error, error::Result};

/// Polling interval of a pending CSR.
const POLL_INTERVAL: Duration = Duration::from_millis(250);
/// Retry interval for the first certificate.
const BOOTSTRAP_RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// Retry interval for a renewal.
const RENEWAL_RETRY_INTERVAL: Duration = Duration::from_secs(10);
/// Timeout of an API request, in case the connection was lost silently.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
/// Timeout for the approval of a CSR.
const APPROVAL_TIMEOUT: Duration = Duration::from_secs(900);
/// Interval of comparing the wall clock with a certificate's expiry.
const CLOCK_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Signer, key usage and file name of one kind of certificate.
struct Purpose {
    signer: &'static str,
    usage: &'static str,
    file: &'static str,
}

const CLIENT: Purpose = Purpose {
    signer: "kubernetes.io/kube-apiserver-client-kubelet",
    usage: "client auth",
    file: "kubelet-client",
};
const SERVING: Purpose =
    Purpose { signer: "kubernetes.io/kubelet-serving", usage: "server auth", file: "kubelet-server" };

impl Purpose {
    fn current(&self, config: &Config) -> PathBuf {
        config.certs.join(format!("{}-current.pem", self.file))
    }
}

/// Failed renewals of the client and the serving certificate.
static RENEWAL_FAILURES: [AtomicU64; 2] = [AtomicU64::new(0), AtomicU64::new(0)];

/// For each certificate: its kind, the seconds until it expires, and the number of failed renewals.
pub(crate) fn state(config: &Config) -> [(&'static str, Option<i64>, u64); 2] {
    let left = |purpose: &Purpose| {
        let (_, end) = lifetime(&purpose.current(config)).ok()?;
        Some(end.as_second() - Timestamp::now().as_second())
    };
    let [client, serving] = RENEWAL_FAILURES.each_ref().map(|failures| failures.load(Ordering::Relaxed));
    [("client", left(&CLIENT), client), ("server", left(&SERVING), serving)]
}

/// The file with the serving certificate and its key.
#[must_use]
pub(crate) fn serving_file(config: &Config) -> PathBuf {
    SERVING.current(config)
}

/// Whether the kubeconfig exists and its client certificate, if the kubelet manages it, has not expired.
fn is_usable(config: &Config) -> bool {
    let current = CLIENT.current(config);
    config.kubeconfig.exists() && (!current.exists() || is_valid(&current))
}

fn is_valid(path: &Path) -> bool {
    lifetime(path).is_ok_and(|(_, end)| end > Timestamp::now())
}

/// Runs TLS bootstrap unless the kubeconfig exists and its certificate is valid.
///
/// # Errors
/// When there is neither a usable kubeconfig nor a bootstrap kubeconfig, or `stop` is cancelled first.
pub(crate) async fn bootstrap(config: &Config, stop: &CancellationToken) -> Result<()> {
    // Checked on every attempt: the certificate may only have seemed expired because the clock was wrong.
    while !is_usable(config) {
        match bootstrap_once(config).await {
            Ok(()) => return Ok(()),
            Err(error @ Error::Config(_)) => return Err(error),
            Err(error) => tracing::warn!(error = error.chain(), "TLS bootstrap failed, trying again"),
        }
        tokio::select! {
            () = tokio::time::sleep(BOOTSTRAP_RETRY_INTERVAL) => {}
            () = stop.cancelled() => return Err(Error::Config("stopped before TLS bootstrap was done".into())),
        }
    }
    Ok(())
}

async fn bootstrap_once(config: &Config) -> Result<()> {
    let Some(from) = &config.bootstrap_kubeconfig else {
        let path = config.kubeconfig.display();
        return Err(Error::Config(format!(
            "--kubeconfig {path} does not exist or has expired, and there is no --bootstrap-kubeconfig to create it"
        )));
    };
    let client = client::connect(from, "kubelet").await;
    let client = client.map_err(|error| Error::Client { path: from.clone(), source: error.into() })?;
    let requested = request(config, &client.kube(), &CLIENT, Vec::new()).await;
    if requested.as_ref().is_err_and(is_unauthorized) {
        tracing::error!(
            bootstrap_kubeconfig = %from.display(),
            "the node has no valid client certificate, and the API server refuses its bootstrap token: put a new \
             token into the bootstrap kubeconfig; on a master, `trireme token create` prints one"
        );
    }
    requested?;
    write_kubeconfig(config, from)
}

fn is_unauthorized(error: &Error) -> bool {
    matches!(error, Error::Api { source, .. } if source.code() == Some(401))
}

/// Writes a kubeconfig with the current client certificate and the cluster of the bootstrap kubeconfig.
fn write_kubeconfig(config: &Config, from: &Path) -> Result<()> {
    let read = client::kubeconfig_file(from)
        .map_err(|error| Error::Client { path: from.to_owned(), source: error.into() })?;
    let context = read.current_context.as_deref().unwrap_or_default();
    let used = read.contexts.iter().find(|one| one.name == context).and_then(|one| one.context.as_ref());
    let cluster = read.clusters.iter().find(|one| used.is_none_or(|used| used.cluster == one.name));
    let Some(cluster) = cluster.and_then(|one| one.cluster.as_ref()) else {
        return Err(Error::Config(format!("{}: the current context has no cluster", from.display())));
    };
    let certificate = CLIENT.current(config);
    let value = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "clusters": [{"name": "default-cluster", "cluster": cluster}],
        "contexts": [{"name": "default-context", "context": {"cluster": "default-cluster", "namespace": "default", "user": "default-auth"}}],
        "current-context": "default-context",
        "users": [{"name": "default-auth", "user": {"client-certificate": certificate, "client-key": certificate}}],
    });
    // JSON is valid YAML.
    let text = serde_json::to_string_pretty(&value).map_err(Error::certificate("write the kubeconfig"))?;
    write_private(&config.kubeconfig, text.as_bytes())
}

fn write_private(path: &Path, bytes: &[u8]) -> Result<()> {
    if let Some(parent) = path.parent() {
        fs::create_dir_all(parent).map_err(Error::file("create directory", parent))?;
    }
    crate::os::atomic_file::write_private(path, bytes).map_err(Error::file("write", path))
}

/// Creates a CSR, waits for the certificate and makes it the current one.
async fn request(config: &Config, kube: &kube::Client, purpose: &Purpose, names: Vec<String>) -> Result<()> {
    let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256)
        .map_err(Error::certificate("generate a key"))?;
    let pem =
        signing_request(&config.node, names, &key).map_err(Error::certificate("create a signing request"))?;
    let wanted = CertificateSigningRequest {
        metadata: kube::api::ObjectMeta { generate_name: Some("csr-".into()), ..Default::default() },
        spec: CertificateSigningRequestSpec {
            request: ByteString(pem.into_bytes()),
            signer_name: purpose.signer.into(),
            usages: Some(vec!["digital signature".into(), purpose.usage.into()]),
            ..CertificateSigningRequestSpec::default()
        },
        status: None,
    };
    let api: Api<CertificateSigningRequest> = Api::all(kube.clone());
    let made = tokio::time::timeout(REQUEST_TIMEOUT, api.create(&PostParams::default(), &wanted)).await;
    let made = made
        .map_err(Error::certificate("create a CertificateSigningRequest: the API server does not answer"))?
        .map_err(Error::api("create a CertificateSigningRequest"))?;
    let name = made.metadata.name.unwrap_or_default();
    let certificate = tokio::time::timeout(APPROVAL_TIMEOUT, signed(&api, &name)).await;
    let certificate = certificate.map_err(|_| refused(&name, "it was not approved within 15 minutes"))??;
    let mut pair = certificate;
    pair.extend_from_slice(key.serialize_pem().as_bytes());
    let stamp = Timestamp::now().strftime("%Y-%m-%d-%H-%M-%S").to_string();
    let file = config.certs.join(format!("{}-{stamp}.pem", purpose.file));
    write_private(&file, &pair)?;
    link(&file, &purpose.current(config))
}

fn link(file: &Path, current: &Path) -> Result<()> {
    let fresh = current.with_extension("tmp");
    let _ = fs::remove_file(&fresh);
    symlink(file.file_name().unwrap_or_default(), &fresh).map_err(Error::file("link", &fresh))?;
    fs::rename(&fresh, current).map_err(Error::file("rename", &fresh))?;
    let folder = serve::file::folder(current);
    fs::File::open(folder).and_then(|open| open.sync_all()).map_err(Error::file("sync", folder))
}

fn signing_request(
    node: &str,
    names: Vec<String>,
    key: &KeyPair,
) -> std::result::Result<String, rcgen::Error> {
    let mut params = CertificateParams::new(names)?;
    let mut subject = DistinguishedName::new();
    subject.push(DnType::OrganizationName, "system:nodes");
    subject.push(DnType::CommonName, format!("system:node:{node}"));
    params.distinguished_name = subject;
    params.serialize_request(key)?.pem()
}

fn refused(name: &str, why: &str) -> Error {
    Error::Certificate {
        action: format!("certificate signing request {name} was not granted"),
        source: why.into(),
    }
}

async fn signed(api: &Api<CertificateSigningRequest>, name: &str) -> Result<Vec<u8>> {
    loop {
        let Ok(request) = tokio::time::timeout(REQUEST_TIMEOUT, api.get(name)).await else { continue };
        let request = request.map_err(Error::api(format!("get CertificateSigningRequest {name}")))?;
        let status = request.status.unwrap_or_default();
        if let Some(certificate) = status.certificate.filter(|certificate| !certificate.0.is_empty()) {
            return Ok(certificate.0);
        }
        let bad = status
            .conditions
            .into_iter()
            .flatten()
            .find(|one| one.type_ == "Denied" || one.type_ == "Failed");
        if let Some(bad) = bad {
            return Err(refused(name, &bad.message.unwrap_or(bad.type_)));
        }
        tokio::time::sleep(POLL_INTERVAL).await;
    }
}

/// Applies `read` to the first certificate in the file.
fn inspect<T>(path: &Path, read: impl FnOnce(&X509Certificate<'_>) -> T) -> Result<T> {
    let chain = serve::pem::certs(path).map_err(Error::certificate(format!("read {}", path.display())))?;
    let first =
        chain.first().ok_or_else(|| refused(&path.display().to_string(), "the file has no certificate"))?;
    let (_, parsed) =
        x509_parser::parse_x509_certificate(first).map_err(Error::certificate("parse a certificate"))?;
    Ok(read(&parsed))
}

/// The certificate's `notBefore` and `notAfter`.
fn lifetime(path: &Path) -> Result<(Timestamp, Timestamp)> {
    let at = |time: ASN1Time| Timestamp::from_second(time.timestamp()).unwrap_or(Timestamp::MAX);
    inspect(path, |parsed| (at(parsed.validity().not_before), at(parsed.validity().not_after)))
}

/// Whether the certificate's SANs include all these names and addresses.
fn covers(path: &Path, names: &[String]) -> bool {
    let listed = inspect(path, |parsed| {
        let list = parsed.subject_alternative_name().ok().flatten().map(|list| &list.value.general_names);
        let text = |name: &GeneralName<'_>| match name {
            GeneralName::DNSName(name) => Some((*name).to_owned()),
            GeneralName::IPAddress(bytes) => {
                let v4 = <[u8; 4]>::try_from(*bytes).map(IpAddr::from);
                v4.or_else(|_| <[u8; 16]>::try_from(*bytes).map(IpAddr::from)).ok().map(|ip| ip.to_string())
            }
            _ => None,
        };
        list.into_iter().flatten().filter_map(text).collect::<Vec<_>>()
    });
    listed.is_ok_and(|listed| names.iter().all(|name| listed.contains(name)))
}

/// The time until renewal, which is due at 80 % of the certificate's lifetime.
fn time_until_renewal((from, to): (Timestamp, Timestamp), now: Timestamp) -> Duration {
    let life = to.duration_since(from);
    let due = from.saturating_add(life / 5 * 4).unwrap_or(to);
    Duration::try_from(due.duration_since(now)).unwrap_or_default()
}

/// Waits until the certificate should be renewed. Setting the clock back does not delay the renewal, and setting it
/// forward takes effect within [`CLOCK_CHECK_INTERVAL`].
async fn wait_until_due(path: &Path) {
    let left = || lifetime(path).map_or(Duration::ZERO, |life| time_until_renewal(life, Timestamp::now()));
    let (begun, first) = (Instant::now(), left());
    loop {
        let rest = first.saturating_sub(begun.elapsed()).min(left());
        if rest.is_zero() {
            return;
        }
        tokio::time::sleep(rest.min(CLOCK_CHECK_INTERVAL)).await;
    }
}

/// Renews the client certificate when it is due; with the bootstrap token if it has expired or is rejected. Returns
/// once there is a new certificate, so that the caller reconnects. Never returns if rotation is disabled.
pub(crate) async fn rotate_client(config: &Config, kube: &kube::Client) {
    let current = CLIENT.current(config);
    if !config.rotate || !current.exists() {
        return std::future::pending().await;
    }
    let known = lifetime(&current).ok();
    wait_until_due(&current).await;
    let mut refused = false;
    loop {
        if is_valid(&current) && lifetime(&current).ok() != known {
            return tracing::info!("the client certificate was replaced externally");
        }
        let result = if refused || !is_valid(&current) {
            bootstrap_once(config).await
        } else {
            request(config, kube, &CLIENT, Vec::new()).await
        };
        let error = match result {
            Ok(()) => return,
            Err(error) => error,
        };
        refused = is_unauthorized(&error) && !refused;
        RENEWAL_FAILURES[0].fetch_add(1, Ordering::Relaxed);
        tracing::warn!(error = error.chain(), "cannot renew the client certificate, trying again");
        tokio::time::sleep(retry_interval(&error)).await;
    }
}

fn retry_interval(error: &Error) -> Duration {
    if error.is_api_outage() { BOOTSTRAP_RETRY_INTERVAL } else { RENEWAL_RETRY_INTERVAL }
}

/// Obtains and renews the serving certificate. Cancels `first` once a valid one exists.
pub(crate) async fn rotate_serving(
    config: Config,
    kube: kube::Client,
    names: Vec<String>,
    first: CancellationToken,
) {
    let current = SERVING.current(&config);
    loop {
        let serves = is_valid(&current);
        if serves {
            first.cancel();
            // The node's address may have changed since the certificate was issued.
            if covers(&current, &names) {
                wait_until_due(&current).await;
            }
        }
        if let Err(error) = request(&config, &kube, &SERVING, names.clone()).await {
            RENEWAL_FAILURES[1].fetch_add(1, Ordering::Relaxed);
            tracing::warn!(error = error.chain(), "no new serving certificate yet, trying again");
            tokio::time::sleep(if serves { retry_interval(&error) } else { BOOTSTRAP_RETRY_INTERVAL }).await;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn requests_name_the_node() {
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let pem = signing_request("w1", vec!["w1".into(), "10.90.0.21".into()], &key).unwrap();
        assert!(pem.starts_with("-----BEGIN CERTIFICATE REQUEST-----"));
    }

    #[test]
    fn certificates_are_for_names_and_addresses() {
        let names = |names: &[&str]| names.iter().map(|name| (*name).to_owned()).collect::<Vec<_>>();
        let key = KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
        let made = CertificateParams::new(names(&["w1", "10.0.0.1", "fd00::1"])).unwrap().self_signed(&key);
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("current.pem");
        write_private(&path, made.unwrap().pem().as_bytes()).unwrap();
        for (wanted, expect) in
            [(&["w1", "10.0.0.1"][..], true), (&["fd00::1"], true), (&["w1", "10.0.0.2"], false)]
        {
            assert_eq!(covers(&path, &names(wanted)), expect, "{wanted:?}");
        }
    }

    #[test]
    fn kubeconfig_errors_do_not_leak_credentials() {
        let directory = tempfile::tempdir().unwrap();
        let path = directory.path().join("bootstrap.conf");
        let begin = "apiVersion: v1\nkind: Config\nusers:\n- name: a\n  user:\n    token: sesame\n";
        for rest in ["  :broken: [\n", "    username: {sesame: sesame}\n"] {
            write_private(&path, format!("{begin}{rest}").as_bytes()).unwrap();
            let error = client::kubeconfig_file(&path).unwrap_err();
            let text = format!("{error} {error:?}");
            assert!(text.contains("line 7") && !text.contains("sesame"), "{text}");
        }
    }

    #[test]
    fn renewal_after_four_fifths() {
        let time = |text: &str| text.parse::<Timestamp>().unwrap();
        let life = (time("2026-01-01T00:00:00Z"), time("2026-01-11T00:00:00Z"));
        for (now, hours) in [
            ("2026-01-01T00:00:00Z", 8 * 24),
            ("2026-01-08T23:00:00Z", 1),
            ("2026-01-09T00:00:00Z", 0),
            ("2027-01-01T00:00:00Z", 0),
            ("2025-12-31T00:00:00Z", 9 * 24),
        ] {
            assert_eq!(time_until_renewal(life, time(now)), Duration::from_secs(hours * 3600), "{now}");
        }
    }
}
