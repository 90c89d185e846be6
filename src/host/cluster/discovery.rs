//! How a joining host finds its cluster and comes to trust it.

use std::{net::IpAddr, time::Duration};

use admin::{Credential, Kubeconfig, Token};
use jiff::{Timestamp, fmt::rfc2822};
use k8s_openapi::api::authentication::v1::SelfSubjectReview;
use kube::{
    Api, Client, Config,
    api::PostParams,
    client::Body,
    config::{self, KubeConfigOptions},
};

use crate::{
    Error, Result,
    cluster::{
        api::{client_of, nobody, stranger},
        info::ClusterInfo,
    },
    commands::init,
    steps::Say,
};

/// Seconds by which clocks may differ.
const CLOCK_DIFFERENCE: i64 = 60;

/// How long an address may take to show the cluster that is there.
const ANSWER: Duration = Duration::from_secs(10);

/// The cluster, as a host with a bootstrap token reaches it.
pub(crate) struct Found {
    pub(crate) info: ClusterInfo,
    pub(crate) token: Token,
    /// Where it is asked.
    url: String,
    pub(crate) client: Client,
    /// A client without credentials, for cluster-info.
    pub(crate) nobody: Client,
}

/// The URLs of addresses as they are typed.
pub(crate) fn urls(addresses: &str) -> Result<Vec<String>> {
    let mut urls = Vec::new();
    for address in addresses.split(',').map(str::trim) {
        if address.is_empty() {
            let hint = "write HOST:PORT,HOST:PORT without spaces";
            return Err(Error::Refused(format!("an address is empty in {addresses:?}: {hint}")));
        }
        let url = init::endpoint(Some(address), IpAddr::from([0, 0, 0, 0]))?;
        if urls.contains(&url) {
            return Err(Error::Refused(format!(
                "{address} stands twice in {addresses:?}: name each master once"
            )));
        }
        urls.push(url);
    }
    Ok(urls)
}

/// The cluster at the first of these URLs where it is.
pub(crate) async fn find(urls: &[String], token: &str, hash: &str, say: &mut Say) -> Result<Found> {
    let token = Token::parse(token.trim()).ok_or_else(|| {
        Error::Refused("--token is no bootstrap token, which looks like abcdef.0123456789abcdef".into())
    })?;
    let hash = hash.trim();
    let mut skipped = Vec::new();
    for url in urls {
        let late = |_| Err(Error::Refused(format!("no answer within {} s", ANSWER.as_secs())));
        match tokio::time::timeout(ANSWER, discover(url, &token, hash)).await.unwrap_or_else(late) {
            Ok(found) => {
                skipped.iter().for_each(|why: &String| say.note(&format!("skipped {why}")));
                return Ok(found);
            }
            Err(error) if urls.len() == 1 => return Err(error),
            Err(error) => skipped.push(format!("{url}: {}", error.whole())),
        }
    }
    Err(Error::Refused(format!("none of these addresses leads to the cluster:\n{}", skipped.join("\n"))))
}

/// Finds the cluster's authority and believes it by its hash.
async fn discover(url: &str, token: &Token, hash: &str) -> Result<Found> {
    let stranger = stranger(url)?;
    if let Some(off) = clock_difference(&stranger).await.filter(|off| off.abs() > CLOCK_DIFFERENCE) {
        return Err(Error::Refused(format!(
            "this host's clock is {} s {} that of the cluster, where certificates and tokens would not be good: set it, \
             for example with timedatectl set-ntp true",
            off.abs(),
            if off > 0 { "ahead of" } else { "behind" }
        )));
    }
    let said = ClusterInfo::get(&stranger).await;
    let authority = said
        .map_err(Error::api(format!("find a cluster at {url}: is that what trireme init has printed?")))?
        .authority;
    let found = admin::ca_hash(&authority)?;
    if !found.eq_ignore_ascii_case(hash) {
        return Err(Error::Refused(format!(
            "the cluster at {url} has another certificate authority than the one given, {found}: is it another cluster? \
             trireme token create on a master prints the right line"
        )));
    }
    let mut config = bootstrap_config(&bootstrap(url, &authority, token)).await?;
    // Every API server has this name, and perhaps not the one that was typed.
    config.tls_server_name = Some("kubernetes".into());
    // Only who has no name may read it, as with kubeadm. From here on the cluster has proven who it is.
    let nobody = nobody(config.clone())?;
    let info = ClusterInfo::get(&nobody).await?;
    let mut url = url.to_owned();
    if info.masters.is_empty() {
        // This host will use the endpoint, so that it has to lead to the cluster from here.
        url.clone_from(&info.endpoint);
        config = bootstrap_config(&bootstrap(&url, &authority, token)).await?;
    }
    Ok(Found { info, token: token.clone(), url, client: client_of(config)?, nobody })
}

/// A kubeconfig with the bootstrap token.
pub(crate) fn bootstrap(endpoint: &str, authority: &str, token: &Token) -> Kubeconfig {
    Kubeconfig {
        endpoint: endpoint.into(),
        authority: authority.into(),
        user: "kubelet-bootstrap".into(),
        credential: Credential::Token(token.text()),
    }
}

/// By how many seconds this host's clock is ahead of that of an API server, if the server says what time it is.
async fn clock_difference(client: &Client) -> Option<i64> {
    let request = http::Request::get("/version").body(Body::empty()).ok()?;
    let answer = client.send(request).await.ok()?;
    let date = answer.headers().get(http::header::DATE)?.to_str().ok()?;
    seconds_ahead(date, Timestamp::now())
}

fn seconds_ahead(date: &str, now: Timestamp) -> Option<i64> {
    let theirs = rfc2822::parse(date).ok()?;
    Some(now.as_second() - theirs.timestamp().as_second())
}

/// Whether the cluster takes the token.
pub(crate) async fn try_token(found: &Found) -> Result<()> {
    let who: Api<SelfSubjectReview> = Api::all(found.client.clone());
    match who.create(&PostParams::default(), &SelfSubjectReview::default()).await {
        Err(kube::Error::Api(status)) if status.code == 401 => Err(Error::Refused(
            "the cluster does not take the token: it is wrong, or has ended. trireme token create on a master makes a new one"
                .into(),
        )),
        asked => asked.map(drop).map_err(Error::api(format!("ask the cluster at {}", found.url))),
    }
}

async fn bootstrap_config(bootstrap: &Kubeconfig) -> Result<Config> {
    let failed = "use the bootstrap token";
    let file = config::Kubeconfig::from_yaml(&bootstrap.to_yaml()).map_err(Error::api(failed))?;
    let config = Config::from_custom_kubeconfig(file, &KubeConfigOptions::default()).await;
    config.map_err(Error::api(failed))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
    };

    use super::*;
    use crate::Steps;

    #[test]
    fn addresses_as_people_type_them() {
        let check = |typed: &str, expect: std::result::Result<&[&str], &str>| match (urls(typed), expect) {
            (Ok(urls), Ok(expect)) => assert_eq!(urls, expect, "{typed}"),
            (Err(error), Err(expect)) => assert!(error.to_string().contains(expect), "{typed}: {error}"),
            (found, _) => panic!("{typed}: {found:?}"),
        };
        check("10.0.0.1", Ok(&["https://10.0.0.1:6443"]));
        check(
            "10.0.0.1:6443,m2.example.com, https://[fd00::3]:443/",
            Ok(&["https://10.0.0.1:6443", "https://m2.example.com:6443", "https://[fd00::3]:443"]),
        );
        for typed in ["", "10.0.0.1,", ",10.0.0.1", "10.0.0.1,,10.0.0.2", " , "] {
            check(typed, Err("an address is empty"));
        }
        check("10.0.0.1,10.0.0.2,10.0.0.1:6443", Err("10.0.0.1:6443 stands twice"));
        check("10.0.0.1 10.0.0.2", Err("is no HOST or HOST:PORT"));
        check("10.0.0.1,a/b", Err("\"a/b\" is no HOST or HOST:PORT"));
    }

    #[test]
    fn every_address_that_leads_to_no_cluster_is_named() {
        let servers = [(), ()].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
        let urls = servers.each_ref().map(|server| format!("https://{}", server.local_addr().unwrap()));
        for server in servers {
            std::thread::spawn(move || server.incoming().for_each(drop));
        }
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let found =
            runtime.block_on(find(&urls, "abcdef.0123456789abcdef", "sha256:00", &mut Steps::quiet().say()));
        let error = found.err().unwrap().to_string();
        assert!(urls.iter().all(|url| error.contains(&format!("\n{url}: cannot find a cluster"))), "{error}");
    }

    #[test]
    fn a_clock_that_is_off_is_noticed() {
        let now: Timestamp = "2026-12-23T10:12:17Z".parse().unwrap();
        assert_eq!(seconds_ahead("Wed, 23 Dec 2026 10:12:17 GMT", now), Some(0));
        assert_eq!(seconds_ahead("Wed, 23 Dec 2026 11:12:17 GMT", now), Some(-3600));
        assert_eq!(seconds_ahead("yesterday", now), None);
    }

    /// The URL of a server whose clock is ahead by so many seconds, and that has nothing.
    fn server_ahead(seconds: i64) -> String {
        let server = TcpListener::bind("127.0.0.1:0").unwrap();
        let url = format!("http://{}", server.local_addr().unwrap());
        std::thread::spawn(move || {
            for mut stream in server.incoming().flatten() {
                BufReader::new(&stream).lines().map_while(|line| line.ok()).find(String::is_empty);
                let time = Timestamp::from_second(Timestamp::now().as_second() + seconds).unwrap();
                let date = rfc2822::DateTimePrinter::new().timestamp_to_rfc9110_string(&time).unwrap();
                let head = format!("HTTP/1.1 404 Not Found\r\nDate: {date}\r\nContent-Length: 0\r\n");
                let _ = stream.write_all(format!("{head}Connection: close\r\n\r\n").as_bytes());
            }
        });
        url
    }

    #[test]
    fn a_host_whose_clock_is_off_is_refused() {
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let check = |seconds: i64, expect: &str| {
            let found = runtime.block_on(discover(&server_ahead(seconds), &Token::random(), "sha256:00"));
            let error = found.err().unwrap().to_string();
            assert!(error.contains(expect), "{seconds}: {error}");
            assert_eq!(error.contains("timedatectl set-ntp true"), seconds != 0, "{seconds}: {error}");
        };
        check(3600, "s behind that of the cluster");
        check(-3600, "s ahead of that of the cluster");
        check(0, "cannot find a cluster");
    }
}
