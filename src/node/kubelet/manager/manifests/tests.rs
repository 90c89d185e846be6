//! A directory of manifests through edits, restarts, upgrades and downgrades.

use super::*;
use crate::manager::manifest::tests::WEB;

struct Node {
    folder: tempfile::TempDir,
    manifests: Manifests,
    now: Instant,
}

impl Node {
    fn new() -> Self {
        let folder = tempfile::tempdir().unwrap();
        fs::create_dir(folder.path().join("m")).unwrap();
        Self { manifests: Self::open(folder.path()), folder, now: Instant::now() }
    }

    fn open(folder: &Path) -> Manifests {
        Manifests::new(Some(folder.join("m")), "w1".into(), folder.join("root"))
    }

    fn restart(&mut self) -> Vec<String> {
        self.manifests = Self::open(self.folder.path());
        self.scan()
    }

    fn path(&self, file: &str) -> PathBuf {
        self.folder.path().join("m").join(file)
    }

    /// The UIDs of the pods.
    fn scan(&mut self) -> Vec<String> {
        self.manifests.pods(self.now).iter().map(|pod| uid(pod).to_owned()).collect()
    }

    fn settle(&mut self) -> Vec<String> {
        self.scan();
        self.scan()
    }

    fn write(&mut self, file: &str, text: &str) -> Vec<String> {
        fs::write(self.path(file), text).unwrap();
        self.settle()
    }

    /// The UID that is the hash of a manifest's text.
    fn uid(&self, file: &str, text: &str) -> Vec<String> {
        let input = format!("w1\0{}\0{text}", self.path(file).display());
        vec![hex::encode(Sha256::digest(input))[..32].to_owned()]
    }

    /// Writes a manifest, and leaves the directory of its pod, without a record of its first text.
    fn run_without_record(&self, file: &str, text: &str) -> Vec<String> {
        let (pods, uid) = (self.folder.path().join("root/pods"), self.uid(file, text));
        let _ = fs::remove_dir_all(&pods);
        fs::create_dir_all(pods.join(&uid[0])).unwrap();
        fs::write(self.path(file), text).unwrap();
        uid
    }
}

#[test]
fn only_another_pod_gets_another_uid() {
    let (mut node, edited) = (Node::new(), WEB.replace("image: i", "image: j"));
    let first = node.write("a.yaml", WEB);
    assert_eq!(first, node.uid("a.yaml", WEB));
    assert_eq!(node.write("a.yaml", &format!("# A comment\n{WEB}")), first);
    assert_eq!(node.restart(), first);
    fs::write(node.path("a.yaml"), WEB.replace('\n', "\r\n")).unwrap();
    assert_eq!(node.restart(), first, "edited while no kubelet ran");
    assert_eq!(node.write("a.yaml", &edited), node.uid("a.yaml", &edited));
    fs::rename(node.path("a.yaml"), node.path("b.yaml")).unwrap();
    assert_eq!(node.settle(), node.uid("b.yaml", &edited));
}

#[test]
fn an_upgrade_restarts_no_pod() {
    let mut node = Node::new();
    let with_secret = format!("{WEB}  imagePullSecrets: [{{name: s}}]\n");
    // Each after going back from this release.
    for text in [WEB, &format!("# A comment\n{WEB}"), &with_secret] {
        let running = node.run_without_record("a.yaml", text);
        assert_eq!(node.restart(), running, "{text}");
    }
    let running = node.scan();
    assert_eq!(node.write("b.yaml", &with_secret.replace("web", "new")), running);
}

#[test]
fn a_broken_manifest_stops_no_pod() {
    let mut node = Node::new();
    let running = node.write("a.yaml", WEB);
    assert_eq!(node.write(".b.yaml.swp", &WEB.replace("web", "hidden")), running);
    for text in ["apiVersion: v1\nkind: P", "kind: [", &WEB[..WEB.find("  containers").unwrap()]] {
        assert_eq!(node.write("a.yaml", text), running, "{text}");
    }
    assert_eq!(node.restart(), running);
    fs::File::create(node.path("a.yaml")).unwrap().set_len(MAX_MANIFEST_BYTES + 1).unwrap();
    assert_eq!(node.write("b.yaml", &WEB.replace("web", "db")).len(), 2);
    fs::remove_dir_all(node.path("")).unwrap();
    assert!(node.settle().is_empty());
}

#[test]
fn a_manifest_that_is_being_saved_restarts_nothing() {
    let mut node = Node::new();
    let whole = format!("{WEB}  hostNetwork: true\n");
    let running = node.write("a.yaml", &whole);
    fs::remove_file(node.path("a.yaml")).unwrap();
    assert_eq!(node.scan(), running);
    fs::write(node.path("a.yaml"), WEB).unwrap();
    assert_eq!(node.scan(), running, "a valid half");
    assert_eq!(node.write("a.yaml", ""), running);
    assert_eq!(node.write("a.yaml", &whole), running);
    node.now += EMPTY_TIMEOUT;
    assert_eq!(node.write("a.yaml", "# Turned off\n"), running);
    node.now += EMPTY_TIMEOUT;
    assert!(node.scan().is_empty());
}

#[test]
fn one_file_of_a_name_is_used() {
    let (mut node, edited) = (Node::new(), WEB.replace("image: i", "image: j"));
    assert_eq!(node.write("web.bak", WEB), node.uid("web.bak", WEB));
    let running = node.write("web.yaml", WEB);
    assert_eq!(running, node.uid("web.yaml", WEB));
    assert_eq!(node.write("copy.yaml", WEB), running);
    assert_eq!(node.write("web.yaml", &edited), node.uid("web.yaml", &edited));
    let running = node.run_without_record("web.yaml", &edited);
    assert_eq!(node.restart(), running);
    fs::remove_file(node.path("web.yaml")).unwrap();
    assert_eq!(node.settle(), node.uid("copy.yaml", WEB));
}
