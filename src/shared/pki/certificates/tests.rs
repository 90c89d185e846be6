//! Tests that generate the certificates of hosts in a temporary folder.

use std::fs;
use std::os::unix::fs::PermissionsExt;

use super::*;

fn host(root: &Path, role: Role, name: &str, sans: &[&str]) -> Host {
    Host {
        dir: root.join(name),
        shared: root.join("shared"),
        role,
        name: name.into(),
        addresses: vec!["10.90.0.11".parse().unwrap()],
        endpoint: "https://10.90.0.2:6443".into(),
        sans: sans.iter().map(|s| (*s).into()).collect(),
        service_address: "10.96.0.1".parse().unwrap(),
        domain: "cluster.local".into(),
        renew: false,
    }
}

fn tree(folder: &Path) -> Vec<(PathBuf, String)> {
    let mut found = Vec::new();
    let mut folders = vec![folder.to_path_buf()];
    while let Some(folder) = folders.pop() {
        for entry in fs::read_dir(folder).unwrap() {
            let path = entry.unwrap().path();
            if path.is_dir() {
                folders.push(path);
            } else {
                let text = fs::read_to_string(&path).unwrap();
                found.push((path, text));
            }
        }
    }
    found.sort();
    found
}

#[test]
fn a_second_run_changes_no_file() {
    let root = tempfile::tempdir().unwrap();
    let hosts =
        [host(root.path(), Role::Master, "m1", &["10.90.0.2"]), host(root.path(), Role::Worker, "w1", &[])];
    assert_eq!(outdated(&hosts[0]).len(), MASTER_CERTS.len() + KUBECONFIGS.len());
    assert_eq!(tree(root.path()), []);
    hosts.iter().for_each(|h| ensure_host(h).unwrap());
    let before = tree(root.path());
    assert_eq!(outdated(&hosts[0]), [""; 0].map(PathBuf::from));
    let renamed = Host { sans: vec!["api.test".into()], ..hosts[0].clone() };
    assert_eq!(outdated(&renamed), [root.path().join("m1/pki/apiserver.crt")]);
    hosts.iter().for_each(|h| ensure_host(h).unwrap());
    assert!(before == tree(root.path()), "a second run changed a file");
}

#[test]
fn renewal_reissues_certificates_and_keeps_the_cas() {
    let root = tempfile::tempdir().unwrap();
    let master = host(root.path(), Role::Master, "m1", &[]);
    ensure_host(&master).unwrap();
    let before = tree(root.path());
    ensure_host(&Host { renew: true, ..master }).unwrap();
    let changed = before.iter().zip(tree(root.path())).filter(|(old, new)| **old != *new);
    let mut names: Vec<_> =
        changed.map(|(_, (path, _))| path.file_name().unwrap().to_string_lossy().into_owned()).collect();
    names.retain(|name| !name.ends_with(".key"));
    names.sort();
    let expect = "admin.conf apiserver-etcd-client.crt apiserver-kubelet-client.crt apiserver.crt controller-manager.conf \
                  front-proxy-client.crt healthcheck-client.crt peer.crt proxy.conf scheduler.conf server.crt";
    assert_eq!(names.join(" "), expect);
    let end =
        not_after(fs::read_to_string(root.path().join("m1/pki/apiserver.crt")).unwrap().as_bytes()).unwrap();
    let now = std::time::SystemTime::now().duration_since(std::time::UNIX_EPOCH).unwrap().as_secs();
    let days = (u64::try_from(end).unwrap() - now) / 86400;
    assert!((364..=365).contains(&days), "{days}");
}

#[test]
fn a_certificate_is_renewed_90_days_before_its_end() {
    let root = tempfile::tempdir().unwrap();
    let master = host(root.path(), Role::Master, "m1", &[]);
    ensure_host(&master).unwrap();
    let shared = Shared::ensure(&master.shared).unwrap();
    let authority = shared.authority(Signer::Cluster);
    let (server, admin) = (master.dir.join("pki/apiserver.crt"), master.dir.join("admin.conf"));
    let texts = || [&server, &admin].map(|file| fs::read_to_string(file).unwrap());
    let renewed = |days: u64| {
        let life = std::time::Duration::from_secs(days * leaf::DAY);
        let (certificate, key) =
            leaf::issue_for(authority, &subject(&master, &MASTER_CERTS[0]), life).unwrap();
        fs::write(&server, certificate).unwrap();
        fs::write(server.with_extension("key"), key).unwrap();
        let user = user_subject("kubernetes-admin", &["system:masters".into()]);
        let (certificate, key) = leaf::issue_for(authority, &user, life).unwrap();
        let credential = Credential::Certificate { certificate, key };
        Kubeconfig { credential, ..Kubeconfig::parse(&texts()[1]).unwrap() }.write(&admin).unwrap();
        let before = texts();
        ensure_host(&master).unwrap();
        [0, 1].map(|at| texts()[at] != before[at])
    };
    assert_eq!([renewed(91), renewed(89), renewed(0)], [[false; 2], [true; 2], [true; 2]]);
}

#[test]
fn a_user_has_all_groups_in_a_certificate_that_servers_accept() {
    use rustls::pki_types::{CertificateDer, UnixTime, pem::PemObject};
    let root = tempfile::tempdir().unwrap();
    let check = |groups: &[&str], expect: &[&str]| {
        let groups: Vec<String> = groups.iter().map(|group| (*group).into()).collect();
        let made = user(root.path(), "https://10.90.0.2:6443", "ada", &groups).unwrap();
        let Credential::Certificate { certificate, .. } = &made.credential else { panic!("{made:?}") };
        let certificate = CertificateDer::from_pem_slice(certificate.as_bytes()).unwrap();
        let mut roots = rustls::RootCertStore::empty();
        roots.add(CertificateDer::from_pem_slice(made.authority.as_bytes()).unwrap()).unwrap();
        let provider = std::sync::Arc::new(rustls::crypto::aws_lc_rs::default_provider());
        let verifier = rustls::server::WebPkiClientVerifier::builder_with_provider(roots.into(), provider);
        verifier.build().unwrap().verify_client_cert(&certificate, &[], UnixTime::now()).unwrap();
        let (_, parsed) = X509Certificate::from_der(&certificate).unwrap();
        let found: Vec<&str> =
            parsed.subject().iter_organization().map(|one| one.as_str().unwrap()).collect();
        assert_eq!(found, expect);
        assert_eq!(parsed.subject().iter_common_name().next().unwrap().as_str().unwrap(), "ada");
    };
    check(&[], &[]);
    check(&[""], &[]);
    check(&["builders"], &["builders"]);
    check(&["one", "cn=two,dc=org", "one", "prüfer"], &["one", "cn=two,dc=org", "prüfer"]);
    // The lengths at which the DER length encoding grows by a byte.
    let long = [127, 128, 255, 256].map(|length| "g".repeat(length));
    let long = long.each_ref().map(String::as_str);
    check(&long, &long);
}

#[test]
fn kubeconfigs_have_sec1_keys_that_name_their_curve() {
    /// The field `parameters` of RFC 5915 with the identifier of P-256. Java needs it.
    const CURVE: [u8; 12] = [0xa0, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x03, 0x01, 0x07];
    let root = tempfile::tempdir().unwrap();
    let master = host(root.path(), Role::Master, "m1", &[]);
    ensure_host(&master).unwrap();
    let read = |file| Kubeconfig::parse(&fs::read_to_string(master.dir.join(file)).unwrap()).unwrap();
    let own = KUBECONFIGS.map(|(file, ..)| read(file));
    for made in own.into_iter().chain([user(&master.shared, &master.endpoint, "ada", &[]).unwrap()]) {
        let Credential::Certificate { certificate, key } = &made.credential else { panic!("{made:?}") };
        let (_, block) = x509_parser::pem::parse_x509_pem(key.as_bytes()).unwrap();
        assert_eq!(block.label, "EC PRIVATE KEY", "{made:?}");
        assert!(block.contents.windows(CURVE.len()).any(|part| part == CURVE), "{made:?}");
        assert!(matches_key(certificate, key), "{made:?}");
    }
}

#[test]
fn private_files_are_private_and_a_worker_has_no_keys() {
    let root = tempfile::tempdir().unwrap();
    ensure_host(&host(root.path(), Role::Master, "m1", &[])).unwrap();
    ensure_host(&host(root.path(), Role::Worker, "w1", &[])).unwrap();
    let files = tree(root.path());
    assert!(files.iter().any(|(_, text)| text.contains("PRIVATE KEY")));
    assert!(files.iter().any(|(path, _)| path.starts_with(root.path().join("w1"))));
    for (path, text) in files {
        let mode = fs::metadata(&path).unwrap().permissions().mode() & 0o777;
        let secret =
            text.contains("PRIVATE KEY") || text.contains("client-key-data") || text.contains("token");
        assert_eq!(mode, if secret { 0o600 } else { mode }, "{}", path.display());
        assert!(
            !(text.contains("PRIVATE KEY") && path.starts_with(root.path().join("w1"))),
            "{}",
            path.display()
        );
    }
}

#[test]
fn only_new_clusters_get_an_encryption_config() {
    let root = tempfile::tempdir().unwrap();
    let master = host(root.path(), Role::Master, "m1", &[]);
    ensure_host(&master).unwrap();
    ensure_host(&host(root.path(), Role::Master, "m2", &[])).unwrap();
    ensure_host(&host(root.path(), Role::Worker, "w1", &[])).unwrap();
    let text =
        |host: &str| fs::read_to_string(root.path().join(host).join("pki").join(ENCRYPTION_CONFIG_FILE)).ok();
    let made = text("m1").unwrap();
    let config: serde_json::Value = serde_saphyr::from_str(&made).unwrap();
    let secret = config["resources"][0]["providers"][0]["secretbox"]["keys"][0]["secret"].as_str().unwrap();
    assert_eq!(base64::Engine::decode(&base64::prelude::BASE64_STANDARD, secret).unwrap().len(), 32);
    assert_eq!((text("m2"), text("w1")), (Some(made), None));
    let mode =
        fs::metadata(root.path().join("m1/pki").join(ENCRYPTION_CONFIG_FILE)).unwrap().permissions().mode();
    assert_eq!(mode & 0o777, 0o600);
    fs::write(root.path().join("m1/pki").join(ENCRYPTION_CONFIG_FILE), "newer keys").unwrap();
    ensure_host(&master).unwrap();
    assert_eq!(text("m1").as_deref(), Some("newer keys"));
    for folder in ["shared", "m1/pki"] {
        fs::remove_file(root.path().join(folder).join(ENCRYPTION_CONFIG_FILE)).unwrap();
    }
    ensure_host(&master).unwrap();
    assert_eq!(text("m1"), None);
}

#[test]
fn only_the_api_server_trusts_the_ca_of_kubelets() {
    let root = tempfile::tempdir().unwrap();
    ensure_host(&host(root.path(), Role::Master, "m1", &[])).unwrap();
    ensure_host(&host(root.path(), Role::Worker, "w1", &[])).unwrap();
    let own = fs::read_to_string(root.path().join("m1/pki/kubelet-ca.crt")).unwrap();
    let trusting = tree(root.path()).into_iter().filter(|(_, text)| text.contains(own.trim()));
    let files: Vec<_> =
        trusting.map(|(path, _)| path.strip_prefix(root.path()).unwrap().to_owned()).collect();
    let expect = ["m1/pki/kubelet-ca-bundle.crt", "m1/pki/kubelet-ca.crt", "shared/kubelet-ca.crt"];
    assert_eq!(files, expect.map(PathBuf::from));
    let bundle = fs::read_to_string(root.path().join("m1/pki/kubelet-ca-bundle.crt")).unwrap();
    assert_eq!(bundle.matches("BEGIN CERTIFICATE").count(), 2, "kubelets of older clusters are trusted, too");
}

#[test]
fn a_new_san_reissues_only_the_api_server_certificate() {
    let root = tempfile::tempdir().unwrap();
    ensure_host(&host(root.path(), Role::Master, "m1", &[])).unwrap();
    let before = tree(root.path());
    ensure_host(&host(root.path(), Role::Master, "m1", &["balancer.example"])).unwrap();
    let changed: Vec<String> = before
        .iter()
        .zip(tree(root.path()))
        .filter(|(old, new)| **old != *new)
        .map(|(old, _)| old.0.file_name().unwrap().to_string_lossy().into_owned())
        .collect();
    assert_eq!(changed, ["apiserver.crt", "apiserver.key"]);
}

#[test]
fn a_ca_without_its_key_is_an_error() {
    let root = tempfile::tempdir().unwrap();
    let host = host(root.path(), Role::Master, "m1", &[]);
    ensure_host(&host).unwrap();
    fs::remove_file(root.path().join("shared/ca.key")).unwrap();
    assert!(matches!(ensure_host(&host), Err(Error::HalfAuthority { .. })));
}

#[test]
fn a_foreign_certificate_is_replaced() {
    let (root, other) = (tempfile::tempdir().unwrap(), tempfile::tempdir().unwrap());
    let mine = host(root.path(), Role::Master, "m1", &[]);
    ensure_host(&mine).unwrap();
    ensure_host(&host(other.path(), Role::Master, "m1", &[])).unwrap();
    for end in ["crt", "key"] {
        let file = format!("m1/pki/apiserver.{end}");
        fs::copy(other.path().join(&file), root.path().join(&file)).unwrap();
    }
    let foreign = fs::read_to_string(root.path().join("m1/pki/apiserver.crt")).unwrap();
    ensure_host(&mine).unwrap();
    assert_ne!(fs::read_to_string(root.path().join("m1/pki/apiserver.crt")).unwrap(), foreign);
}

/// Whether a client that trusts only `authority` accepts the serving certificate of a master's API server.
fn trusts(authority: &str, master: &Path) -> bool {
    use rustls::{client::danger::ServerCertVerifier, pki_types::pem::PemObject};
    let certificates = |text: &str| -> Vec<rustls::pki_types::CertificateDer<'static>> {
        rustls::pki_types::CertificateDer::pem_slice_iter(text.as_bytes()).map(Result::unwrap).collect()
    };
    let mut roots = rustls::RootCertStore::empty();
    roots.add_parsable_certificates(certificates(authority));
    let provider = std::sync::Arc::new(rustls::crypto::aws_lc_rs::default_provider());
    let verifier =
        rustls::client::WebPkiServerVerifier::builder_with_provider(roots.into(), provider).build().unwrap();
    let chain = certificates(&fs::read_to_string(master.join("pki/apiserver.crt")).unwrap());
    let name = "kubernetes".try_into().unwrap();
    verifier
        .verify_server_cert(&chain[0], &chain[1..], &name, &[], rustls::pki_types::UnixTime::now())
        .is_ok()
}

#[test]
fn ca_rotation_works_for_clients_that_trust_either_ca() {
    let root = tempfile::tempdir().unwrap();
    let (master, shared) = (host(root.path(), Role::Master, "m1", &[]), root.path().join("shared"));
    ensure_host(&master).unwrap();
    let take = |files: Files| {
        files.iter().for_each(|(file, text)| fs::write(shared.join(file), text).unwrap());
        ensure_host(&master).unwrap();
    };
    let issued = || fs::read_to_string(master.dir.join("pki/apiserver.crt")).unwrap();
    let count = |file: &str| {
        fs::read_to_string(master.dir.join("pki").join(file)).unwrap().matches("BEGIN CERTIFICATE").count()
    };
    let (former, first) = (fs::read_to_string(shared.join("ca.crt")).unwrap(), issued());
    assert!(without_old_authorities(&shared).unwrap().is_none());
    let [trust, issue] = new_authorities(&shared).unwrap();
    let new = issue["ca.crt"].replace(&former, "");

    take(trust);
    assert_eq!(issued(), first, "the new authority is trusted, and not used yet");
    assert_eq!((count("ca.crt"), count("etcd/ca.crt"), count("kubelet-ca-bundle.crt")), (2, 2, 4));
    assert!(trusts(&former, &master.dir) && !trusts(&new, &master.dir));

    take(issue);
    assert_ne!(issued(), first);
    assert!(trusts(&former, &master.dir) && trusts(&new, &master.dir));

    take(without_old_authorities(&shared).unwrap().expect("two are trusted"));
    assert_eq!((count("ca.crt"), count("etcd/ca.crt"), count("kubelet-ca-bundle.crt")), (1, 1, 2));
    assert_eq!(fs::read_to_string(shared.join("ca.crt")).unwrap().trim(), new.trim());
    assert!(trusts(&former, &master.dir), "a pod that has read the former one at its start goes on");
    assert!(trusts(&new, &master.dir));
    assert!(without_old_authorities(&shared).unwrap().is_none());
}
