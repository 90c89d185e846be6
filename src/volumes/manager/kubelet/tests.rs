//! The client against the kubelets' own routes, on loopback.

use std::{fs, os::unix::fs::symlink, path::PathBuf};

use axum::{Extension, Router, middleware::map_response, routing};
use tempfile::TempDir;
use volume_model::disk::{Label, Role};
use volume_node::{PeerNode, Space};

use super::*;

/// The nodes `plain`, which has the folder `a`; `unmounted`; `broken`, whose disk cannot be read; and `full`, which has
/// `a` too, and no headroom.
struct Cluster {
    roots: TempDir,
    client: client::Client,
}

fn at(text: &str) -> Location {
    let (host, folder) = text.split_once('/').unwrap();
    Location { host: host.into(), folder: folder.into() }
}

impl Cluster {
    async fn start(names_reasons: bool) -> Self {
        // Copies sync their disk, which is slow for the machine's.
        let roots = tempfile::tempdir_in("/dev/shm").unwrap();
        let mut routes = Router::new();
        for host in ["plain", "unmounted", "broken", "full"] {
            let root = roots.path().join(host);
            let space = Space::new(&root, &root.join("pods"), |_, _| 0);
            let mut own = volume_node::router(space.clone()).merge(volume_node::peer_router(space));
            let all = root.join("local-volumes");
            fs::create_dir(root).unwrap();
            match host {
                "unmounted" => symlink("nowhere", all),
                "broken" => fs::write(all, ""),
                _ => fs::create_dir_all(all.join("a")).and_then(|()| fs::write(all.join("a/file"), host)),
            }
            .unwrap();
            if host == "full" {
                // Only an image needs headroom, and only root can mount one.
                let refuse = routing::post(async |_: Bytes| volume_node::Error::NoHeadroom(String::new()));
                own = Router::new()
                    .route(&path(&at("full/a"), route::SEND_ROUND), refuse)
                    .fallback_service(own);
            }
            routes = routes.nest_service(&format!("/api/v1/nodes/{host}/proxy"), own);
        }
        let edit = move |mut answer: axum::response::Response| async move {
            if !names_reasons {
                answer.headers_mut().remove(REASON_HEADER);
            }
            answer
        };
        let routes = routes.layer(Extension(PeerNode("other".into()))).layer(map_response(edit));
        let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
        let config = kube::Config::new(format!("http://{}", listener.local_addr().unwrap()).parse().unwrap());
        tokio::spawn(axum::serve(listener, routes).into_future());
        Self { roots, client: client::Client::new(config, "test").unwrap().without_retries().unwrap() }
    }

    fn file(&self, at: &Location) -> PathBuf {
        volume_node::folder(&self.roots.path().join(&at.host), &at.folder).join("file")
    }

    async fn relabel(&self, at: &Location, role: Role) {
        let label =
            Label { volume: "v".into(), claim: None, capacity: 1, generation: 0, role, standby: None };
        relabel(&self.client.kube(), at, &Relabel { expected: None, label }).await.unwrap();
    }

    async fn provoke(&self, refusal: Refusal) -> Failure {
        let client = &self.client.kube();
        let (method, host, path) = match refusal {
            Refusal::Invalid => (Method::GET, "plain", "/local-volumes/.labels"),
            Refusal::Forbidden => (Method::POST, "plain", "/standbys/a/of/b"),
            Refusal::Missing => (Method::GET, "plain", "/local-volumes/b"),
            Refusal::Conflict => (Method::PATCH, "plain", "/local-volumes/a?bytes=1"),
            Refusal::Trashed => {
                delete(client, &at("plain/a"), Duration::from_secs(60)).await.unwrap();
                (Method::GET, "plain", "/local-volumes/a")
            }
            Refusal::NotRemoved => (Method::DELETE, "unmounted", "/local-volumes/a"),
            Refusal::NotMounted => (Method::GET, "unmounted", "/local-volumes/a"),
            Refusal::Unavailable => (Method::GET, "broken", "/local-volumes/a"),
            Refusal::NoHeadroom => (Method::POST, "full", "/local-volumes/a/transfer/send"),
        };
        send(client, method, host, path, Vec::new()).await.map(drop).unwrap_err()
    }
}

#[tokio::test]
async fn every_refusal_arrives_with_its_frozen_name_and_status() {
    let cluster = Cluster::start(true).await;
    let mut seen = Vec::new();
    for refusal in Refusal::ALL {
        let failure = cluster.provoke(refusal).await;
        assert_eq!(failure.refusal, Some(refusal), "{failure:?}");
        seen.push(format!("{} {}", failure.status.unwrap().as_u16(), refusal.name()));
    }
    assert_eq!(
        seen.join(", "),
        "400 Invalid, 403 Forbidden, 404 Missing, 409 Conflict, 410 Trashed, 500 NotRemoved, 503 NotMounted, \
         503 Unavailable, 507 NoHeadroom"
    );
}

/// The masters of 1.0.0 decide by these words. The test can go once no upgrade begins there.
#[tokio::test]
async fn the_texts_of_two_refusals_are_frozen() {
    let cluster = Cluster::start(true).await;
    for (refusal, words) in [(Refusal::Missing, "is missing"), (Refusal::NotMounted, "not mounted")] {
        let text = cluster.provoke(refusal).await.error.to_string();
        assert!(text.contains(words), "{text}");
    }
}

#[tokio::test]
async fn only_a_named_reason_makes_a_folder_missing() {
    for names_reasons in [true, false] {
        let cluster = Cluster::start(names_reasons).await;
        let client = &cluster.client.kube();
        let state = async |place| directory(client, &at(place)).await.ok();
        assert_eq!(state("plain/b").await, names_reasons.then_some(Directory::Missing));
        assert_eq!(state("unmounted/a").await, names_reasons.then_some(Directory::NotMounted));
        assert_eq!([state("unknown/a").await, state("broken/a").await], [None, None]);
        delete(client, &at("plain/a"), Duration::from_secs(60)).await.unwrap();
        assert_eq!(state("plain/a").await, Some(Directory::Kept));
        assert!(!exists(client, &at("plain/a")).await.unwrap());
        assert!(take_back(client, &at("plain/a")).await.unwrap());
        assert_eq!(state("plain/a").await, Some(Directory::Present));
        assert!(!take_back(client, &at("plain/b")).await.unwrap());
        assert!(exists(client, &at("unmounted/a")).await.is_err());
    }
}

#[tokio::test]
async fn folders_are_copied_and_moved_with_and_without_named_reasons() {
    for names_reasons in [true, false] {
        let cluster = Cluster::start(names_reasons).await;
        let client = &cluster.client;
        let [plain, full] = ["plain/a", "full/a"].map(at);
        let [near, far, moved, rescued] = ["plain/near", "full/far", "full/moved", "plain/rescued"].map(at);
        copy(client, &plain, &near, 0, false).await.unwrap();
        copy(client, &plain, &far, 0, false).await.unwrap();
        cluster.relabel(&moved, Role::Staged).await;
        assert!(send_changes(client, &plain, &moved, 0).await.unwrap() > 0);
        cluster.relabel(&plain, Role::Closed).await;
        send_rest(client, &plain, &moved, 0).await.unwrap();
        cluster.relabel(&rescued, Role::Staged).await;
        send_rest(client, &full, &rescued, 0).await.unwrap();
        let contents =
            [&near, &far, &moved, &rescued].map(|at| fs::read_to_string(cluster.file(at)).unwrap());
        assert_eq!(contents, ["plain", "plain", "plain", "full"]);
    }
}

#[tokio::test]
async fn the_other_requests_reach_their_routes() {
    let cluster = Cluster::start(true).await;
    let client = &cluster.client.kube();
    let folder = at("plain/a");
    let peers = Peers { authority: "x".into(), ..Peers::default() };
    set_peers(client, "plain", &peers).await.unwrap();
    let listed = inventory(client, "plain").await.unwrap();
    assert!(listed.peers == peers && listed.folders.contains_key("a"), "{listed:?}");
    assert!(usage(client, &folder).await.unwrap().used > 0);
    digest(client, &folder).await.unwrap();
    assert_eq!(omitted(client, &folder).await.unwrap(), None);
    let flushed = flush(&cluster.client, &folder, false).await;
    assert_eq!(flushed.unwrap_err().to_string(), "node plain: the volume has no standby (409)");
    let promoted = promote(&cluster.client, &folder, Timestamp::now()).await;
    assert_eq!(promoted.unwrap_err().to_string(), "node plain: local volume a is not a standby (409)");
}

#[tokio::test]
async fn an_archive_must_have_its_end() {
    let check = async |chunks: &[(u8, usize)]| {
        let chunks: Vec<_> = chunks.iter().map(|(byte, count)| Ok(vec![*byte; *count].into())).collect();
        complete(stream::iter(chunks).boxed()).try_collect::<Vec<_>>().await.is_ok()
    };
    assert!(check(&[(1, 9), (0, 5000)]).await && check(&[(1, 9), (0, 1000), (0, 0), (0, 24)]).await);
    assert!(
        !check(&[]).await
            && !check(&[(0, 5000), (1, 1)]).await
            && !check(&[(0, 600), (1, 1), (0, 600)]).await
    );
}
