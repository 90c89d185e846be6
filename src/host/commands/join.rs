//! `trireme join`: a further worker, or the way in for a master.
//!
//! Keeps true: the cluster is believed only when its certificate authority has the hash that was typed; nothing is changed
//! before it has accepted the token.

use std::{net::IpAddr, path::Path, time::Duration};

use admin::{Credential, Kubeconfig, Mode, Token};
use jiff::{Timestamp, fmt::rfc2822};
use k8s_openapi::api::{authentication::v1::SelfSubjectReview, core::v1::Node};
use kube::{
    Api, Client, Config,
    api::PostParams,
    client::Body,
    config::{self, KubeConfigOptions},
};
use tokio::runtime::Handle;

use crate::{
    Consent, Error, Result, Steps,
    cluster::{
        api::{client_of, connect, nobody, stranger, wait},
        ca_transfer::{self, Key},
        conflicts::{self, Newcomer, conditions},
        info::ClusterInfo,
        skew,
    },
    commands::{
        init,
        join_master::{self, Place},
    },
    config::{
        balancer,
        components::{API_PORT, Cluster, Host, Places, Role, kubelet_config, nameless, url},
        setup::Setup,
    },
    machine::{address, containerd, kernel, preflight},
    steps::Say,
};

/// Seconds by which clocks may differ.
const CLOCK_DIFFERENCE: i64 = 60;

/// How long an address may take to show the cluster that is there.
const ANSWER: Duration = Duration::from_secs(10);

/// The flags of `trireme join`.
#[derive(clap::Args, Clone, Debug)]
pub struct JoinFlags {
    /// Where the cluster's API is, as `trireme init` prints it. Of several addresses the first that answers is asked: the
    /// cluster itself says where its masters are.
    #[arg(value_name = "HOST[:PORT],…")]
    pub addresses: String,
    /// A bootstrap token of the cluster.
    #[arg(long)]
    pub token: String,
    /// The hash of the cluster's certificate authority: `sha256:…`.
    #[arg(long, value_name = "HASH")]
    pub discovery_token_ca_cert_hash: String,
    /// Make it a master, not a worker.
    #[arg(long, visible_alias = "control-plane", requires = "certificate_key")]
    pub master: bool,
    /// For a master: the key to the cluster's authorities, as `trireme token create --master` prints it.
    #[arg(long, value_name = "KEY")]
    pub certificate_key: Option<String>,
    /// This host's name in the cluster instead of its host name.
    #[arg(long)]
    pub name: Option<String>,
    /// The address at which other hosts reach this one, instead of that of the default route.
    #[arg(long)]
    pub address: Option<IpAddr>,
    /// Consent to changes of the host.
    #[command(flatten)]
    pub consent: Consent,
}

/// The cluster, as a host with a bootstrap token reaches it.
struct Found {
    info: ClusterInfo,
    token: Token,
    /// Where it is asked.
    url: String,
    client: Client,
    /// A client without credentials, for cluster-info.
    nobody: Client,
}

/// Adds this host, and waits until it is ready. Returns a text for whoever has typed the command.
pub(crate) fn join(flags: &JoinFlags, steps: &Steps, handle: &Handle) -> Result<String> {
    let role = if flags.master { Role::Master } else { Role::Worker };
    let urls = urls(&flags.addresses)?;
    steps.step("checks", |say| preflight::check(role, flags.consent, say))?;
    let (name, address) = (address::name(flags.name.clone())?, address::address(flags.address)?);
    let found = steps.step("the cluster, its authority and the token", |say| {
        handle.block_on(async {
            let found = find(&urls, flags, say).await?;
            try_token(&found).await?;
            let new = Newcomer { role, name: &name, address };
            conflicts::check(&new, &found.client, &found.nobody, say).await?;
            let masters =
                found.client.apiserver_version().await.map_err(Error::api("ask for the version"))?;
            skew::check(role, serve::version::KUBERNETES, &masters.git_version)?;
            Ok::<_, Error>(found)
        })
    })?;
    let Some(key) = flags.certificate_key.as_deref().filter(|_| flags.master) else {
        return worker(name, address, &found, steps, handle);
    };
    let authorities = steps.step("the cluster's authorities", |_| {
        handle.block_on(ca_transfer::fetch(&found.client, &Key::parse(key)?))
    })?;
    let ClusterInfo { endpoint, virtual_address, masters, .. } = found.info;
    virtual_address.map_or(Ok(()), |_| preflight::balancer(Role::Master))?;
    // Where nobody balances, each master uses its own API server.
    let endpoint = if masters.is_empty() { endpoint } else { url(address, API_PORT) };
    join_master::join(
        Place { name, address, endpoint, virtual_address, masters },
        &authorities,
        steps,
        handle,
    )
}

fn worker(name: String, address: IpAddr, found: &Found, steps: &Steps, handle: &Handle) -> Result<String> {
    let places = Places::standard();
    let Found { info, token, .. } = found;
    let is_unbalanced = !info.masters.is_empty();
    if is_unbalanced {
        preflight::balancer(Role::Worker)?;
    }
    let endpoint = if is_unbalanced { balancer::LOCAL } else { &info.endpoint };
    let cluster = Cluster { joined: true, masters: nameless(&info.masters), ..Cluster::default() };
    let host = Host { name: name.clone(), address, role: Role::Worker, places: places.clone() };
    // A failure here leaves no kubelet's configuration, which the next try would take for another Kubernetes'.
    steps.step("kernel modules and settings", |_| kernel::prepare())?;
    containerd::prepare(steps)?;
    steps.step("configuration", |_| {
        admin::write(&places.config.join("pki/ca.crt"), &info.authority, Mode::Public)?;
        bootstrap(endpoint, &info.authority, token).write(&places.config.join("bootstrap-kubelet.conf"))?;
        let config = kubelet_config(&cluster, &host, address::resolvers());
        admin::write(&places.kubelet.join("config.yaml"), &config, Mode::Public)
    })?;
    steps.step("start", |_| Setup { cluster, host }.start())?;
    let kubeconfig = places.config.join("kubelet.conf");
    steps.step("node Ready", |say| {
        handle.block_on(wait("this node Ready", "journalctl -u kubelet says more", say, async || {
            is_ready(&kubeconfig, &name).await
        }))
    })?;
    let pressure = handle.block_on(node(&kubeconfig, &name)).ok().flatten().and_then(|node| pressure(&node));
    let pressure = pressure.map(|what| {
        format!(
            "It takes no pods yet: {what}. Make room here, or set other thresholds (evictionHard in \
             /var/lib/kubelet/config.yaml).\n"
        )
    });
    Ok(format!(
        "\nNode {name} has joined the cluster at {}: kubectl get nodes shows it there.\n{}",
        info.addresses(),
        pressure.unwrap_or_default()
    ))
}

/// The URLs of addresses as they are typed.
fn urls(addresses: &str) -> Result<Vec<String>> {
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
async fn find(urls: &[String], flags: &JoinFlags, say: &mut Say) -> Result<Found> {
    let token = Token::parse(flags.token.trim()).ok_or_else(|| {
        Error::Refused("--token is no bootstrap token, which looks like abcdef.0123456789abcdef".into())
    })?;
    let hash = flags.discovery_token_ca_cert_hash.trim();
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
fn bootstrap(endpoint: &str, authority: &str, token: &Token) -> Kubeconfig {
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
async fn try_token(found: &Found) -> Result<()> {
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

pub(crate) async fn is_ready(kubeconfig: &Path, name: &str) -> std::result::Result<(), String> {
    if !kubeconfig.exists() {
        return Err("the kubelet waits for its certificate".into());
    }
    match node(kubeconfig, name).await? {
        Some(node) if conflicts::is_ready(&node) => Ok(()),
        Some(_) => Err("the node is there, and not Ready yet".into()),
        None => Err("the node has not registered yet".into()),
    }
}

async fn node(kubeconfig: &Path, name: &str) -> std::result::Result<Option<Node>, String> {
    let client = connect(kubeconfig).await.map_err(|error| error.to_string())?;
    Api::<Node>::all(client).get_opt(name).await.map_err(|error| error.to_string())
}

/// What keeps pods from a node that is Ready: memory, disk or processes that run short.
fn pressure(node: &Node) -> Option<String> {
    let one = conditions(node).find(|condition| condition.type_.ends_with("Pressure"))?;
    Some(one.message.clone().unwrap_or_else(|| one.type_.clone()))
}

#[cfg(test)]
mod tests {
    use std::{
        io::{BufRead, BufReader, Write},
        net::TcpListener,
    };

    use serde_json::json;

    use super::*;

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
        let flags = JoinFlags {
            addresses: String::new(),
            token: "abcdef.0123456789abcdef".into(),
            discovery_token_ca_cert_hash: "sha256:00".into(),
            master: false,
            certificate_key: None,
            name: None,
            address: None,
            consent: Consent::default(),
        };
        let runtime = tokio::runtime::Runtime::new().unwrap();
        let found = runtime.block_on(find(&urls, &flags, &mut Steps::quiet().say()));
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

    #[test]
    fn pressure_is_told() {
        let node = |disk: &str| -> Node {
            let ready =
                json!({"type": "Ready", "status": "True", "message": "kubelet is posting ready status"});
            let disk =
                json!({"type": "DiskPressure", "status": disk, "message": "kubelet has disk pressure"});
            serde_json::from_value(json!({"metadata": {}, "status": {"conditions": [disk, ready]}})).unwrap()
        };
        assert!(conflicts::is_ready(&node("True")) && conflicts::is_ready(&node("False")));
        assert_eq!(pressure(&node("True")).as_deref(), Some("kubelet has disk pressure"));
        assert_eq!(pressure(&node("False")), None);
    }
}
