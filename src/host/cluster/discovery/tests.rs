//! Discovery against servers on loopback.

use std::{
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    path::Path,
    sync::Arc,
};

use axum::{Json, Router, extract::Request};
use host_base::Steps;
use jiff::{Timestamp, fmt::rfc2822};
use parking_lot::Mutex;
use serde_json::{Value, json};
use tempfile::TempDir;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::api::seconds_ahead;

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
    check("10.0.0.1 10.0.0.2", Err("is not HOST or HOST:PORT"));
    check("10.0.0.1,a/b", Err("\"a/b\" is not HOST or HOST:PORT"));
}

#[test]
fn the_error_lists_every_address_without_a_cluster() {
    let servers = [(), ()].map(|()| TcpListener::bind("127.0.0.1:0").unwrap());
    let urls = servers.each_ref().map(|server| format!("https://{}", server.local_addr().unwrap()));
    for server in servers {
        std::thread::spawn(move || server.incoming().for_each(drop));
    }
    let runtime = tokio::runtime::Runtime::new().unwrap();
    let found =
        runtime.block_on(find(&urls, "abcdef.0123456789abcdef", "sha256:00", &mut Steps::quiet().progress()));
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

/// The URL of a server whose clock is `seconds` ahead, and that answers every request with 404.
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

/// The certificates of a master in a new cluster.
struct Pki(TempDir);

impl Pki {
    fn new() -> Self {
        let pki = Self(tempfile::tempdir().unwrap());
        pki.install(&pki::Files::new());
        pki
    }

    fn path(&self) -> std::path::PathBuf {
        self.0.path().join("pki")
    }

    /// Performs a stage of a CA rotation.
    fn install(&self, files: &pki::Files) {
        for (file, text) in files {
            pki::write(&self.path().join(file), text, pki::Mode::Secret).unwrap();
        }
        let address = std::net::IpAddr::from([127, 0, 0, 1]);
        let host = pki::Host {
            dir: self.0.path().into(),
            shared: self.path(),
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
    }

    fn bundle(&self) -> String {
        std::fs::read_to_string(self.path().join("ca.crt")).unwrap()
    }

    fn hash(&self) -> String {
        pki::ca_hash(&self.bundle()).unwrap()
    }
}

/// The data of cluster-info with a CA bundle, signed by the given token.
fn cluster_info(bundle: &str, signer: Option<&Token>) -> Value {
    let kubeconfig = Kubeconfig::cluster("https://127.0.0.1:6443", bundle);
    let mut data = json!({"kubeconfig": kubeconfig, "masters": "127.0.0.1"});
    if let Some(token) = signer {
        data[format!("jws-kubeconfig-{}", token.id())] = token.signature(&kubeconfig).into();
    }
    data
}

/// Runs discovery and tries the token against an API server with the certificate in `pki`. The server gives the
/// `answers` for cluster-info in turn, and then repeats the last. Returns the CA bundle that the host would keep, or
/// the error, and whether the server has seen the token.
async fn join(
    pki: &Path,
    mut answers: Vec<Value>,
    hash: &str,
) -> (std::result::Result<String, String>, bool) {
    let _ = rustls::crypto::aws_lc_rs::default_provider().install_default();
    answers.reverse();
    let state = Arc::new(Mutex::new((answers, false)));
    let shared = state.clone();
    let router = Router::new().fallback(move |request: Request| {
        let (answers, has_token) = &mut *shared.lock();
        *has_token |= request.headers().contains_key(http::header::AUTHORIZATION);
        std::future::ready(Json(match request.uri().path().ends_with("/cluster-info") {
            true if answers.len() > 1 => json!({"metadata": {}, "data": answers.pop()}),
            true => json!({"metadata": {}, "data": answers[0]}),
            false => json!({"metadata": {}}),
        }))
    });
    let tls = serve::Tls::server(serve::ServerTls::new(pki.join("apiserver.crt"), pki.join("apiserver.key")));
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("https://{}", listener.local_addr().unwrap());
    tokio::spawn(serve::https(listener, tls.unwrap(), router, CancellationToken::new(), Duration::ZERO));
    let joined = async {
        let found = discover(&url, &token(), hash).await?;
        try_token(&found).await.map(|()| found.info.authority)
    };
    let joined = Box::pin(joined).await.map_err(|error| error.with_cause());
    (joined, state.lock().1)
}

fn token() -> Token {
    Token::parse("abcdef.0123456789abcdef").unwrap()
}

#[track_caller]
fn assert_refused((joined, has_token): (std::result::Result<String, String>, bool), expect: &str) {
    let error = joined.unwrap_err();
    assert!(error.contains(expect), "{error}");
    assert!(!has_token, "the token was sent");
}

#[tokio::test]
async fn only_the_pinned_certificate_of_a_bundle_is_trusted() {
    let (ours, other) = (Pki::new(), Pki::new());
    for bundle in [ours.bundle() + &other.bundle(), other.bundle() + &ours.bundle()] {
        let info = cluster_info(&bundle, Some(&token()));
        assert_refused(join(&other.path(), vec![info], &ours.hash()).await, "cannot verify the server");
    }
    let info = cluster_info(&other.bundle(), None);
    assert_refused(join(&other.path(), vec![info], &ours.hash()).await, "another certificate authority");
}

#[tokio::test]
async fn the_bundle_comes_from_the_verified_response() {
    let (ours, other) = (Pki::new(), Pki::new());
    let answers =
        [ours.bundle() + &other.bundle(), ours.bundle()].map(|bundle| cluster_info(&bundle, Some(&token())));
    assert_eq!(join(&ours.path(), answers.into(), &ours.hash()).await, (Ok(ours.bundle()), true));
}

#[tokio::test]
async fn a_signature_must_be_that_of_the_token() {
    let pki = Pki::new();
    let right = cluster_info(&pki.bundle(), Some(&token()));
    let wrong = cluster_info(&pki.bundle(), Token::parse("abcdef.zzzzzzzzzzzzzzzz").as_ref());
    let unsigned = cluster_info(&pki.bundle(), None);
    for answers in [vec![right.clone()], vec![wrong.clone(), wrong.clone(), unsigned.clone(), right.clone()]]
    {
        assert_eq!(join(&pki.path(), answers, &pki.hash()).await, (Ok(pki.bundle()), true));
    }
    for verified in [wrong, unsigned] {
        assert_refused(join(&pki.path(), vec![right.clone(), verified], &pki.hash()).await, "has not signed");
    }
}

#[tokio::test]
async fn hosts_join_in_every_stage_of_a_ca_rotation() {
    let pki = Pki::new();
    let joins = async |published: &str, hash: &str| {
        let joined = join(&pki.path(), vec![cluster_info(published, Some(&token()))], hash).await;
        assert_eq!(joined, (Ok(published.to_owned()), true));
    };
    let (old, [trust, issue]) = (pki.hash(), pki::new_authorities(&pki.path()).unwrap());
    pki.install(&trust);
    joins(&pki.bundle(), &old).await;
    pki.install(&issue);
    // cluster-info gets a stage's CA bundle only after all hosts have it, so it may still show the previous
    // one.
    joins(&trust["ca.crt"], &old).await;
    joins(&pki.bundle(), &old).await;
    joins(&pki.bundle(), &pki.hash()).await;
    pki.install(&pki::without_old_authorities(&pki.path()).unwrap().unwrap());
    joins(&issue["ca.crt"], &pki.hash()).await;
    joins(&pki.bundle(), &pki.hash()).await;
    let info = cluster_info(&pki.bundle(), Some(&token()));
    assert_refused(join(&pki.path(), vec![info], &old).await, "its CA was rotated");
}
