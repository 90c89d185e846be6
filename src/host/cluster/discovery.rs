//! How a joining host finds its cluster and authenticates it.
//!
//! Invariants:
//! - From an unverified response, only the certificate that matches the hash is trusted.
//! - Everything else is read over a connection that this certificate has authenticated.
//! - The token is sent only after that.

use std::time::Duration;

use host_base::{Error, Result, StepProgress};
use host_config::options::endpoint_url;
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::{Api, Client, Config, api::PostParams};
use pki::{Credential, Kubeconfig, Token};

use crate::{
    api::{MAX_CLOCK_SKEW_SECONDS, anonymous, client_from_config, clock_skew, config_of, insecure_client},
    info::{self, ClusterInfo},
};

/// Timeout for discovery at one address.
const DISCOVERY_TIMEOUT: Duration = Duration::from_secs(10);

/// How many times cluster-info is read before a wrong or missing signature counts as an error. After the kubeconfig
/// in cluster-info changes, the signing controller takes a moment to catch up.
const SIGNATURE_ATTEMPTS: u32 = 4;
const SIGNATURE_RETRY_INTERVAL: Duration = Duration::from_millis(300);

/// A discovered and authenticated cluster.
pub struct Discovered {
    pub info: ClusterInfo,
    pub token: Token,
    /// The URL that `client` uses.
    pub url: String,
    pub client: Client,
    /// A client without credentials, for cluster-info.
    pub anonymous: Client,
}

/// Parses the comma-separated addresses of a join command into URLs.
pub fn urls(addresses: &str) -> Result<Vec<String>> {
    let mut urls = Vec::new();
    for address in addresses.split(',').map(str::trim) {
        if address.is_empty() {
            let hint = "write HOST:PORT,HOST:PORT without spaces";
            return Err(Error::Refused(format!("an address is empty in {addresses:?}: {hint}")));
        }
        let url = endpoint_url(address)?;
        if urls.contains(&url) {
            return Err(Error::Refused(format!(
                "{address} stands twice in {addresses:?}: name each master once"
            )));
        }
        urls.push(url);
    }
    Ok(urls)
}

pub fn parse_token(text: &str) -> Result<Token> {
    Token::parse(text.trim()).ok_or_else(|| {
        Error::Refused("--token is not a bootstrap token such as abcdef.0123456789abcdef".into())
    })
}

/// Discovers the cluster at the first URL that works.
pub async fn find(
    urls: &[String],
    token: &str,
    hash: &str,
    progress: &mut StepProgress,
) -> Result<Discovered> {
    let token = parse_token(token)?;
    let hash = hash.trim();
    let mut skipped = Vec::new();
    for url in urls {
        let late = |_| Err(Error::Refused(format!("no answer within {} s", DISCOVERY_TIMEOUT.as_secs())));
        match tokio::time::timeout(DISCOVERY_TIMEOUT, discover(url, &token, hash)).await.unwrap_or_else(late)
        {
            Ok(found) => {
                skipped.iter().for_each(|why: &String| progress.note(&format!("skipped {why}")));
                return Ok(found);
            }
            Err(error) if urls.len() == 1 => return Err(error),
            Err(error) => skipped.push(format!("{url}: {}", error.with_cause())),
        }
    }
    Err(Error::Refused(format!(
        "cannot reach the cluster at any of these addresses:\n{}",
        skipped.join("\n")
    )))
}

/// Authenticates the cluster at a URL. The token is not sent yet.
async fn discover(url: &str, token: &Token, hash: &str) -> Result<Discovered> {
    let insecure_client = insecure_client(url)?;
    check_clock(&insecure_client).await?;
    let unverified = ClusterInfo::get(&insecure_client).await;
    let unverified = unverified.map_err(Error::api(format!(
        "find a cluster at {url}: check it against the address that trireme init printed"
    )))?;
    let certificate = pinned_ca(url, &unverified.authority, hash)?;
    let mut config = any_api_server(url, &unverified.authority, token).await?;
    config.root_cert = Some(vec![certificate]);
    let anonymous = anonymous(config)?;
    let info = verified_info(url, &anonymous, token).await?;
    let (url, config) = if info.masters.is_empty() {
        // This host will use the endpoint, so the client uses it too, which verifies that it is reachable.
        (&*info.endpoint, config_of(&bootstrap(&info.endpoint, &info.authority, token)).await?)
    } else {
        (url, any_api_server(url, &info.authority, token).await?)
    };
    Ok(Discovered {
        url: url.to_owned(),
        info,
        token: token.clone(),
        client: client_from_config(config)?,
        anonymous,
    })
}

/// Returns the certificate in `bundle` that matches `hash`. The others are not trusted: a bundle has two
/// certificates during a CA rotation, and an attacker can add more to an unverified bundle.
fn pinned_ca(url: &str, bundle: &str, hash: &str) -> Result<Vec<u8>> {
    let found = pki::ca_certificates(bundle).find(|(found, _)| found.eq_ignore_ascii_case(hash));
    found.map(|(_, certificate)| certificate).ok_or_else(|| {
        Error::Refused(format!(
            "the cluster at {url} has another certificate authority than --discovery-token-ca-cert-hash names: it is \
             another cluster, or its CA was rotated. trireme token create on a master prints a current command"
        ))
    })
}

/// Reads cluster-info over a connection that the pinned CA has authenticated, and verifies the token's signature.
async fn verified_info(url: &str, anonymous: &Client, token: &Token) -> Result<ClusterInfo> {
    for _ in 0..SIGNATURE_ATTEMPTS {
        let found = info::read(anonymous).await.map_err(|error| {
            Error::Refused(format!(
                "cannot verify the server at {url} with the CA that the hash names, so the token was not sent: {}. \
                 Check the address, and that nothing on the way terminates TLS",
                error.with_cause()
            ))
        })?;
        if info::is_signed(&found, token) {
            return ClusterInfo::of(&found);
        }
        tokio::time::sleep(SIGNATURE_RETRY_INTERVAL).await;
    }
    Err(Error::Refused(format!(
        "the cluster at {url} does not take the token, which has not signed cluster-info: it is wrong or has expired. \
         trireme token create on a master creates a new one, and trireme token activate renews the secrets of trireme setup"
    )))
}

/// A client configuration for an address from the command line. The server's certificate may lack that
/// address, but always has the name `kubernetes`.
async fn any_api_server(url: &str, authority: &str, token: &Token) -> Result<Config> {
    let mut config = config_of(&bootstrap(url, authority, token)).await?;
    config.tls_server_name = Some("kubernetes".into());
    Ok(config)
}

async fn check_clock(client: &Client) -> Result<()> {
    let Some(off) = clock_skew(client).await.filter(|off| off.abs() > MAX_CLOCK_SKEW_SECONDS) else {
        return Ok(());
    };
    Err(Error::Refused(format!(
        "this host's clock is {} s {} that of the cluster, so certificates and tokens would be rejected: set it, for \
         example with timedatectl set-ntp true",
        off.abs(),
        if off > 0 { "ahead of" } else { "behind" }
    )))
}

/// A kubeconfig with the bootstrap token.
pub fn bootstrap(endpoint: &str, authority: &str, token: &Token) -> Kubeconfig {
    Kubeconfig {
        endpoint: endpoint.into(),
        authority: authority.into(),
        user: "kubelet-bootstrap".into(),
        credential: Credential::Token(token.text()),
    }
}

/// Checks that the cluster accepts the token.
pub async fn try_token(found: &Discovered) -> Result<()> {
    let who: Api<SelfSubjectReview> = Api::all(found.client.clone());
    match who.create(&PostParams::default(), &SelfSubjectReview::default()).await {
        Err(kube::Error::Api(status)) if status.code == 401 => Err(Error::Refused(
            "the cluster does not take the token: it is wrong or has expired. trireme token create on a master creates \
             a new one, and trireme token activate renews the secrets of trireme setup"
                .into(),
        )),
        asked => asked.map(drop).map_err(Error::api(format!("ask the cluster at {}", found.url))),
    }
}

#[cfg(test)]
mod tests;
