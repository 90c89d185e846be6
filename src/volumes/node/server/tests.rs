//! The routes, with folders that are directories.

use std::fs;

use http::Request;
use http_body_util::BodyExt;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tower::ServiceExt;
use volume_model::disk::{Folder, Inventory, Presence, Relabel, Role, Usage};

use super::*;
use crate::folders::tests::{acquire, create, label, link, space};

struct Node {
    root: tempfile::TempDir,
    router: Router,
}

impl Node {
    fn new() -> Self {
        // Copies sync their disk, which is slow for the machine's.
        let root = tempfile::tempdir_in("/dev/shm").unwrap();
        Self { router: router(space(root.path())), root }
    }

    /// Creates the folder `a` with a file of 2 MiB and a user.
    fn with_volume() -> Self {
        let node = Self::new();
        let root = node.root.path();
        create(root, "a").unwrap();
        fs::write(acquire(root, "a", &link(root, "pod")).unwrap().join("file"), vec![1; 2 << 20]).unwrap();
        node
    }

    fn path(&self, path: &str) -> PathBuf {
        folders::folder(self.root.path(), path)
    }

    fn stop_pod(&self) {
        crate::links::release(&self.root.path().join("pods/pod"));
    }

    /// Sends a request such as `GET /a`, and checks the status.
    async fn check(&self, line: &str, body: impl Into<Body>, expect: u16) -> Response {
        let (method, path) = line.split_once(' ').unwrap_or((line, ""));
        let request = Request::builder().method(method).uri(format!("/local-volumes{path}"));
        let answer = self.router.clone().oneshot(request.body(body.into()).unwrap()).await.unwrap();
        let status = answer.status();
        assert!(status == expect, "{line}: {status} {:?}", content(answer).await);
        answer
    }

    async fn relabel(&self, expected: Option<Role>, role: Role, expect: u16) {
        let request = Relabel { expected: expected.map(label), label: label(role) };
        self.check("PUT /a/label", serde_json::to_vec(&request).unwrap(), expect).await;
    }
}

async fn content(answer: Response) -> Bytes {
    answer.into_body().collect().await.unwrap().to_bytes()
}

#[tokio::test]
async fn a_label_is_compared_and_swapped() {
    let node = Node::with_volume();
    node.relabel(None, Role::Staged, 409).await;
    node.relabel(Some(Role::Current), Role::Closed, 200).await;
    node.relabel(Some(Role::Current), Role::Closed, 200).await;
    node.relabel(Some(Role::Current), Role::Staged, 409).await;
    node.check("PUT /a/label", "{", 400).await;
    node.check("DELETE /.labels", (), 400).await;
    let inventory: Inventory =
        serde_json::from_slice(&content(node.check("GET", (), 200).await).await).unwrap();
    let label = Some(label(Role::Closed));
    let expect =
        Folder { presence: Presence::Present, label, users: vec!["pod".into()], ..Folder::default() };
    assert_eq!(inventory.folders, [("a".to_owned(), expect)].into());
    let usage: Usage =
        serde_json::from_slice(&content(node.check("GET /a/usage", (), 200).await).await).unwrap();
    assert_eq!(usage.used, 2 << 20);
    node.check("GET /b/usage", (), 404).await;
}

#[tokio::test]
async fn nothing_is_reported_or_labelled_without_the_disk() {
    let node = Node::new();
    node.check("GET", (), 200).await;
    std::os::unix::fs::symlink("unmounted/volumes", node.root.path().join("local-volumes")).unwrap();
    node.check("GET", (), 503).await;
    node.relabel(None, Role::Staged, 503).await;
    node.check("POST /a/transfer/begin", (), 503).await;
}

#[tokio::test]
async fn a_live_export_survives_changes() {
    let node = Node::with_volume();
    for name in ["a/gone", "a/kept"] {
        fs::write(node.path(name), "x").unwrap();
    }
    node.check("POST /a/export", (), 409).await;
    let answer = node.check("POST /a/export?live=true", (), 200).await;
    assert_eq!(answer.headers()[IN_USE_HEADER], "true");
    let mut archive = answer.into_body().into_data_stream();
    let first = archive.next().await;
    fs::write(node.path("a/file"), "shorter").unwrap();
    fs::remove_file(node.path("a/gone")).unwrap();
    node.check("POST /b/import", Body::from_stream(stream::iter(first).chain(archive)), 200).await;
    assert!(node.path("b/kept").exists() && !node.path("b/gone").exists());
}

#[tokio::test]
async fn an_export_of_one_moment_ends_when_a_pod_starts() {
    let node = Node::with_volume();
    node.stop_pod();
    let answer = node.check("POST /a/export?live=true", (), 200).await;
    assert_eq!(answer.headers()[IN_USE_HEADER], "false");
    acquire(node.root.path(), "a", &link(node.root.path(), "pod")).unwrap();
    node.check("POST /b/import", answer.into_body(), 409).await;
    node.check("GET /b", (), 404).await;
    let why = content(node.check("POST /a/export/failure", (), 200).await).await;
    assert!(why.ends_with(b"stop its pods"), "{why:?}");
}

#[tokio::test]
async fn a_client_that_is_still_sending_gets_its_answer() {
    let node = Node::with_volume();
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    tokio::spawn(axum::serve(listener, node.router.clone()).into_future());
    let body = vec![0xff; 24 << 20];
    for (path, expect) in [("a/import", "HTTP/1.1 200"), ("b/transfer/receive", "HTTP/1.1 409")] {
        let mut socket = tokio::net::TcpStream::connect(address).await.unwrap();
        let head = format!("POST /local-volumes/{path} HTTP/1.1\r\nContent-Length: {}\r\n\r\n", body.len());
        socket.write_all(head.as_bytes()).await.unwrap();
        socket.write_all(&body).await.unwrap();
        let mut status = [0; 12];
        socket.read_exact(&mut status).await.unwrap();
        assert_eq!(String::from_utf8_lossy(&status), expect);
    }
}

#[tokio::test]
async fn a_folder_moves_in_rounds() {
    let from = Node::with_volume();
    let to = Node::new();
    let send = async |is_last: bool, expect| {
        let request = to.check("POST /a/transfer/begin", (), 200).await.into_body();
        from.check(&format!("POST /a/transfer/send?last={is_last}"), request, expect).await.into_body()
    };
    to.relabel(None, Role::Staged, 200).await;
    // A master that fails leaves the source free for the next.
    drop(send(false, 200).await);
    to.check("POST /a/transfer/receive", send(false, 200).await, 200).await;
    to.check("GET /a", (), 404).await;
    fs::write(from.path("a/file"), "last").unwrap();
    from.relabel(Some(Role::Current), Role::Closed, 200).await;
    drop(send(true, 409).await);
    from.stop_pod();
    to.check("POST /a/transfer/receive", send(true, 200).await, 200).await;
    to.check("POST /a/transfer/begin", (), 204).await;
    assert_eq!(fs::read_to_string(to.path("a/file")).unwrap(), "last");
}
