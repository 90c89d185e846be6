//! Lets hosts that boot in any order find their cluster, or agree that there is none yet.
//!
//! Invariant: the first master creates a cluster only after each other master has proved that it waits for one, with the
//! same secret and the same list. Silence proves nothing, so a reinstalled first master never begins a second cluster.

use std::{
    convert::Infallible,
    io,
    net::{IpAddr, SocketAddr},
    time::Duration,
};

use futures::future::join_all;
use host_base::{Error, Result};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    net::{TcpListener, TcpStream},
    time::timeout,
};

use crate::{api::insecure_client, ca_transfer::random_bytes, info::ClusterInfo, join_secret::MasterSecret};

/// The store's port for peers, which firewalls have open between masters.
pub const PORT: u16 = 2380;
const TIMEOUT: Duration = Duration::from_secs(2);

/// The unverified cluster-info of each of the URLs that has one.
pub async fn clusters(urls: &[String]) -> Vec<(&String, ClusterInfo)> {
    let read =
        async |url: &str| timeout(TIMEOUT, ClusterInfo::get(&insecure_client(url).ok()?)).await.ok()?.ok();
    let found = join_all(urls.iter().map(|url| read(url))).await;
    urls.iter().zip(found).filter_map(|(url, info)| Some((url, info?))).collect()
}

/// The masters of a future cluster.
pub struct Founders {
    pub secret: MasterSecret,
    pub addresses: Vec<IpAddr>,
}

impl Founders {
    fn proof(&self, of: IpAddr, challenge: &[u8]) -> Vec<u8> {
        let all: Vec<String> = self.addresses.iter().map(IpAddr::to_string).collect();
        self.secret.derive(&format!("waiting {of} {} {}", all.join(","), hex::encode(challenge)))
    }

    /// Proves to all who connect that this host has no cluster.
    pub async fn prove_waiting(&self, own: SocketAddr) -> Result<Infallible> {
        let failed = || Error::api(format!("listen on {own}"));
        let listener = TcpListener::bind(own).await.map_err(failed())?;
        loop {
            let (mut stream, _) = listener.accept().await.map_err(failed())?;
            let answer = async {
                let mut challenge = [0; 32];
                stream.read_exact(&mut challenge).await?;
                stream.write_all(&self.proof(own.ip(), &challenge)).await
            };
            let _ = timeout(TIMEOUT, answer).await;
        }
    }

    /// Fails with the reason unless this master waits for the first.
    pub async fn check_waiting(&self, other: SocketAddr) -> std::result::Result<(), String> {
        let challenge = random_bytes().map_err(|error| error.to_string())?;
        let exchange = async {
            let mut stream = TcpStream::connect(other).await?;
            let mut proof = [0; 32];
            stream.write_all(&challenge).await?;
            stream.read_exact(&mut proof).await?;
            Ok::<_, io::Error>(proof)
        };
        match timeout(TIMEOUT, exchange).await {
            Ok(Ok(proof)) if self.proof(other.ip(), &challenge) == proof => Ok(()),
            Ok(Ok(_)) => Err(format!("{} has another secret, or another list of masters", other.ip())),
            _ => Err(format!("no trireme setup waits at {other}")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::join_secret::parse;

    #[tokio::test]
    async fn only_a_master_with_the_same_secret_and_list_counts_as_waiting() {
        let founders = |byte: &str, order: [u8; 2]| Founders {
            secret: parse(&format!("master:{}", byte.repeat(32))).unwrap().1.unwrap(),
            addresses: order.map(|last| [127, 0, 72, last].into()).into(),
        };
        let second = founders("01", [1, 2]);
        let at = std::net::TcpListener::bind("127.0.72.2:0").unwrap().local_addr().unwrap();
        assert!(second.check_waiting(at).await.unwrap_err().contains("no trireme setup"));
        let checks = async {
            assert_eq!(founders("01", [1, 2]).check_waiting(at).await, Ok(()));
            for other in [founders("02", [1, 2]), founders("01", [2, 1])] {
                assert!(other.check_waiting(at).await.unwrap_err().contains("another secret"));
            }
        };
        tokio::select! {
            biased;
            Err(error) = second.prove_waiting(at) => panic!("{error}"),
            () = checks => {}
        }
    }
}
