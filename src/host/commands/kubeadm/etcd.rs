//! A client of the old cluster's etcd. It only reads.

use std::{
    path::PathBuf,
    time::{Duration, Instant},
};

use cluster::store_members::client_tls;
use etcd::pb::{self, kv_client::KvClient, maintenance_client::MaintenanceClient};
use host_base::{Error, Result, StepProgress, waiting::wait};
use raft::backup::EtcdSnapshot;
use tonic::transport::{Channel, Endpoint};

use super::snapshot_file::SnapshotFile;

/// The timeout for connecting, and for each response.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(20);
/// The time without a write after which the old control plane counts as stopped.
const IDLE_PERIOD: Duration = Duration::from_secs(2);

/// The members of an etcd, and the files for TLS.
#[derive(Debug)]
pub(crate) struct Access {
    pub(crate) urls: Vec<String>,
    pub(crate) ca: PathBuf,
    pub(crate) certificate: PathBuf,
    pub(crate) key: PathBuf,
}

/// A connection to one member.
pub(crate) struct Etcd {
    url: String,
    channel: Channel,
}

impl Access {
    /// Connects to the first member that has a quorum.
    pub(crate) async fn connect(&self) -> Result<Etcd> {
        let mut last = Error::Refused("no address of etcd is known: give --etcd or --snapshot".into());
        for url in &self.urls {
            match self.connect_member(url).await {
                Ok(etcd) => return Ok(etcd),
                Err(error) => last = error,
            }
        }
        Err(last)
    }

    async fn connect_member(&self, url: &str) -> Result<Etcd> {
        let failed = || format!("reach etcd at {url} (--etcd names another address, --snapshot a file)");
        let endpoint = Endpoint::from_shared(url.to_owned()).map_err(Error::api(failed()))?;
        let mut endpoint = endpoint.connect_timeout(REQUEST_TIMEOUT).timeout(REQUEST_TIMEOUT);
        if url.starts_with("https:") {
            let tls = client_tls(&self.ca, &self.certificate, &self.key)?;
            endpoint = endpoint.tls_config(tls.timeout(REQUEST_TIMEOUT)).map_err(Error::api(failed()))?;
        }
        let channel = endpoint.connect().await.map_err(|error| if is_from_other_ca(&error) { Error::Refused(format!(
            "{} has not signed the certificate of etcd at {url}: the pki folder is of another cluster",
            self.ca.display()
        )) } else { Error::api(failed())(error) })?;
        let etcd = Etcd { url: url.to_owned(), channel };
        etcd.revision().await.map(|_| etcd)
    }
}

/// Whether a connection failed because the trusted CA has not signed the server's certificate.
fn is_from_other_ca(error: &(dyn std::error::Error + 'static)) -> bool {
    use rustls::CertificateError::{BadSignature, UnknownIssuer};
    if let Some(rustls::Error::InvalidCertificate(why)) = error.downcast_ref() {
        return matches!(why, BadSignature | UnknownIssuer);
    }
    // The `source` of an I/O error skips the error that it wraps.
    match error.downcast_ref().and_then(std::io::Error::get_ref) {
        Some(wrapped) => is_from_other_ca(wrapped),
        None => error.source().is_some_and(is_from_other_ca),
    }
}

impl Etcd {
    /// The current revision. The read is linearizable, so the member has then applied all acknowledged writes.
    async fn revision(&self) -> Result<i64> {
        let request = pb::RangeRequest { key: "/".into(), count_only: true, ..Default::default() };
        let answer = KvClient::new(self.channel.clone()).range(request).await;
        let answer = answer.map_err(Error::api(format!("read from etcd at {}", self.url)))?;
        Ok(answer.into_inner().header.unwrap_or_default().revision)
    }

    /// Waits until nothing writes.
    pub(crate) async fn wait_until_idle(&self, progress: &mut StepProgress) -> Result<()> {
        let mut last = (0, Instant::now());
        let look = async || {
            let revision = self.revision().await.map_err(|error| error.with_cause())?;
            if revision != last.0 {
                last = (revision, Instant::now());
            }
            if last.1.elapsed() >= IDLE_PERIOD {
                Ok(())
            } else {
                Err("etcd still receives writes".to_owned())
            }
        };
        wait("the last write to etcd", "stop the API servers on all masters", progress, look).await
    }

    /// A snapshot with all acknowledged writes.
    pub(crate) async fn snapshot(&self) -> Result<EtcdSnapshot> {
        let failed = || format!("take a snapshot of etcd at {}", self.url);
        let revision = self.revision().await?;
        let answer = MaintenanceClient::new(self.channel.clone()).snapshot(pb::SnapshotRequest {}).await;
        let mut stream = answer.map_err(Error::api(failed()))?.into_inner();
        let mut file = SnapshotFile::new()?;
        loop {
            let part = tokio::time::timeout(REQUEST_TIMEOUT, stream.message())
                .await
                .map_err(Error::api(failed()))?;
            let Some(part) = part.map_err(Error::api(failed()))? else { break };
            file.append(&part.blob[..], part.blob.len() as u64)?;
        }
        let refused = |why: String| Error::Refused(format!("the snapshot from {} {why}", self.url));
        let snapshot = file.open().map_err(|why| refused(why.to_string()))?;
        if snapshot.revision >= revision {
            Ok(snapshot)
        } else {
            Err(refused(format!("lacks revision {revision}: run the command again")))
        }
    }
}

#[cfg(test)]
mod tests {
    use std::{net::IpAddr, path::Path};

    use tokio::net::TcpListener;
    use tokio_rustls::TlsAcceptor;

    use super::*;

    /// Generates the certificates of a new cluster's master, and returns their folder.
    fn generate_pki(dir: &Path) -> PathBuf {
        let address = IpAddr::from([127, 0, 0, 1]);
        let host = pki::Host {
            dir: dir.into(),
            shared: dir.join("pki"),
            role: pki::Role::Master,
            name: "m1".into(),
            addresses: vec![address],
            endpoint: "https://127.0.0.1:6443".into(),
            sans: Vec::new(),
            service_address: address,
            domain: "cluster.local".into(),
            renew: false,
        };
        pki::ensure_host(&host).unwrap();
        host.shared
    }

    #[tokio::test]
    async fn a_server_of_another_cluster_is_reported_as_such() {
        let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
        let folder = tempfile::tempdir().unwrap();
        let [own, other] = ["own", "other"].map(|name| generate_pki(&folder.path().join(name)));
        let (certificate, key) = (own.join("apiserver.crt"), own.join("apiserver.key"));
        let tls = serve::Tls::server(serve::ServerTls::new(certificate.clone(), key.clone())).unwrap();
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let url = format!("https://{}", listener.local_addr().unwrap());
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                let _ = TlsAcceptor::from(tls.current()).accept(stream).await;
            }
        });
        // The first has the name of the server's CA but another key; the second has another name.
        let cas =
            [(other.join("ca.crt"), true), (own.join("etcd/ca.crt"), true), (own.join("ca.crt"), false)];
        for (ca, is_other) in cas {
            let access =
                Access { urls: vec![url.clone()], ca, certificate: certificate.clone(), key: key.clone() };
            let error = access.connect().await.err().unwrap().with_cause();
            assert_eq!(error.contains("the pki folder is of another cluster"), is_other, "{error}");
        }
    }
}
