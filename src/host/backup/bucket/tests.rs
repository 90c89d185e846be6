//! Tests of the requests to a bucket.

use std::{
    fs,
    io::{self, Read},
    sync::Arc,
    time::Duration,
};

use mock_bucket::{BRIEF, Dialect, Mishap, Mock};

use super::{failure::Failure, xml::Refusal, *};

const HASTY: Patience = Patience { pause: Duration::from_millis(1), ..Patience::USUAL };
const SLOW_DOWN: Option<Mishap> = Some(Mishap::Refused(503, "SlowDown"));

fn open(mock: &Mock) -> Bucket {
    Bucket::from_options(&mock.options).unwrap().unwrap().with(HASTY)
}

fn get(bucket: &Bucket, key: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    bucket.get(key, &mut bytes)?;
    Ok(bytes)
}

fn pattern(size: usize) -> Vec<u8> {
    Vec::from_iter(0..=250).repeat(size / 251 + 1)[..size].to_vec()
}

#[test]
fn every_request_outlasts_failures_that_pass() {
    let (small, large) = (pattern(300_000), pattern((5 << 20) + 9));
    for seed in 0..12 {
        let mock = Mock::start();
        mock.fail(seed, &BRIEF);
        let bucket = open(&mock);
        let keys = ["a", "b+c", "d", "e", "f", "g"];
        keys.iter().for_each(|key| drop(bucket.put(key, &small).unwrap()));
        assert_eq!(bucket.delete("g").unwrap(), None);
        assert_eq!(bucket.list().unwrap().0.len(), 5, "seed {seed}");
        assert!(keys[..5].iter().all(|key| get(&bucket, key).unwrap() == small), "seed {seed}");
        assert_eq!(bucket.entry("a").unwrap().size, 300_000);
        if seed < 3 {
            bucket.put_in_parts("h", 1, None, large.as_slice(), &mock.dir.path().join("journal")).unwrap();
            assert!(get(&bucket, "h").unwrap() == large, "seed {seed}");
        }
    }
}

#[test]
fn subfolders_are_listed_with_or_without_a_delimiter() {
    let mock = Mock::start();
    for key in ["u/x/1", "v/a/1", "v/a/b/2", "v/a.2/1", "v/b/1", "v/c/1", "v/d/1", "v/file"] {
        mock.service.lock().insert(key, Vec::new());
    }
    for dialect in [Dialect::Aws, Dialect::Plain] {
        mock.service.lock().dialect = dialect;
        assert_eq!(Vec::from_iter(open(&mock).folder("v").folders().unwrap()), ["a", "a.2", "b", "c", "d"]);
    }
}

#[test]
fn retries_end_and_skip_what_cannot_pass() {
    let mock = Mock::start();
    let bucket = open(&mock);
    bucket.put("k", b"data").unwrap();
    let left_of = |mishap, count, bucket: &Bucket, expect: &str| {
        mock.service.lock().mishaps = vec![mishap; count].into();
        let said = get(bucket, "k").map_or_else(|error| error.to_string(), |_| "success".into());
        assert!(said.contains(expect), "{said}");
        mock.service.lock().mishaps.len()
    };
    assert_eq!(left_of(SLOW_DOWN, 5, &bucket, "success"), 0);
    assert_eq!(left_of(SLOW_DOWN, 9, &bucket, "SlowDown: the service is overloaded"), 3);
    assert_eq!(
        left_of(SLOW_DOWN, 9, &bucket.with(Patience { limit: Duration::ZERO, ..HASTY }), "SlowDown"),
        6
    );
    assert_eq!(left_of(Some(Mishap::Refused(400, "ExpiredToken")), 9, &bucket, "have expired"), 8);
    let hurried = bucket.with(Patience { timeout: Duration::from_secs(1), retries: 100, ..HASTY });
    assert_eq!(left_of(Some(Mishap::Stall), 1, &hurried, "success"), 0);
}

#[test]
fn a_download_goes_on_from_the_byte_that_it_has_reached() {
    let mock = Mock::start();
    let (bucket, bytes) = (open(&mock), pattern(1 << 16));
    bucket.put("k", &bytes).unwrap();
    // There are more cuts than retries.
    mock.service.lock().mishaps = vec![Some(Mishap::Cut); 12].into();
    assert!(get(&bucket, "k").unwrap() == bytes);
    assert_eq!(mock.service.lock().downloaded["k"], bytes.len());
    mock.service.lock().dialect = Dialect::Plain;
    mock.service.lock().mishaps = vec![Some(Mishap::Cut); 2].into();
    assert!(get(&bucket, "k").unwrap() == bytes);

    /// Replaces the object when its first bytes arrive.
    struct Replacing<'a>(&'a Mock);
    impl io::Write for Replacing<'_> {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.service.lock().insert("k", vec![1; 1 << 17]);
            Ok(bytes.len())
        }
        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }
    mock.service.lock().mishaps = [Some(Mishap::Cut)].into();
    let error = bucket.get("k", &mut Replacing(&mock)).unwrap_err().error.to_string();
    assert!(error.contains("replaced during the download"), "{error}");
}

/// Serves the mock over TLS, with a certificate as `openssl req -x509` makes it. Returns the port and the certificate.
fn self_signed(mock: &Mock) -> (u16, String) {
    let key = rcgen::KeyPair::generate_for(&rcgen::PKCS_ECDSA_P256_SHA256).unwrap();
    let mut params = rcgen::CertificateParams::new(["127.0.0.1".to_owned()]).unwrap();
    params.is_ca = rcgen::IsCa::Ca(rcgen::BasicConstraints::Unconstrained);
    let certificate = params.self_signed(&key).unwrap();
    let key = rustls::pki_types::PrivateKeyDer::Pkcs8(key.serialize_der().into());
    let config = serve::crypto::server().with_no_client_auth();
    let config = config.with_single_cert(vec![certificate.der().clone()], key).unwrap();
    let acceptor = tokio_rustls::TlsAcceptor::from(Arc::new(config));
    let listener = mock.runtime.block_on(tokio::net::TcpListener::bind("127.0.0.1:0")).unwrap();
    let port = listener.local_addr().unwrap().port();
    let plain = mock.options.backup.s3_endpoint.clone().unwrap().replace("http://", "");
    mock.runtime.spawn(async move {
        while let Ok((client, _)) = listener.accept().await {
            let Ok(mut client) = acceptor.accept(client).await else { continue };
            let mut server = tokio::net::TcpStream::connect(&plain).await.unwrap();
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut client, &mut server).await });
        }
    });
    (port, certificate.pem())
}

#[test]
fn a_self_signed_certificate_is_trusted_if_it_is_named() {
    let mock = Mock::start();
    let (port, pem) = self_signed(&mock);
    let bytes = pattern(300_000);
    let attempt = |endpoint: String, trusted: &str| {
        let mut options = mock.options.clone();
        let file = mock.dir.path().join("ca.crt");
        fs::write(&file, trusted).unwrap();
        options.backup.s3_ca_file = Some(file);
        options.backup.s3_endpoint = Some(endpoint);
        let bucket = Bucket::open("bucket", &options)?;
        bucket.put("k", &bytes)?;
        get(&bucket, "k")
    };
    assert!(attempt(format!("https://127.0.0.1:{port}"), &pem).unwrap() == bytes);
    let plain = mock.options.backup.s3_endpoint.clone().unwrap();
    for (endpoint, trusted, expect) in [
        (
            format!("https://127.0.0.1:{port}"),
            self_signed(&mock).1,
            "or its self-signed one, with s3-ca-file",
        ),
        (format!("https://localhost:{port}"), pem.clone(), "subjectAltName"),
        (plain.replace("http", "https"), pem, "plain HTTP"),
        (format!("https://127.0.0.1:{port}"), String::new(), "has no CA certificates"),
    ] {
        let error = attempt(endpoint, &trusted).unwrap_err().to_string();
        assert!(error.contains(expect), "{error}");
    }
}

#[test]
fn changed_bytes_are_noticed_in_both_directions() {
    let mock = Mock::start();
    let bucket = open(&mock);
    ["a", "c", "d", "e"].iter().for_each(|key| drop(bucket.put(key, b"data").unwrap()));
    let (entries, now) = bucket.list().unwrap();
    assert_eq!((entries.len(), now.is_some(), get(&bucket, "a").unwrap()), (4, true, b"data".to_vec()));
    assert_eq!(bucket.entry("a").unwrap().size, 4);
    mock.service.lock().objects.get_mut("a").unwrap().bytes[0] ^= 1;
    assert!(get(&bucket, "a").unwrap_err().to_string().contains("SHA-256 is not the one"));
    mock.service.lock().is_noisy = true;
    let error = bucket.put("f", b"data").unwrap_err().to_string();
    assert!(error.contains("BadDigest: the data was changed") && !error.contains("X-Amz"), "{error}");
}

#[test]
fn a_large_object_is_sent_in_parts_or_not_at_all() {
    struct Broken;
    impl Read for Broken {
        fn read(&mut self, _: &mut [u8]) -> io::Result<usize> {
            Err(io::Error::other("bad sector"))
        }
    }
    let mock = Mock::start();
    let (bucket, journal) = (open(&mock), mock.dir.path().join("journal"));
    let bytes = pattern((5 << 20) + 9);
    let put = |stream: &mut dyn Read| bucket.put_in_parts("k", bytes.len() as u64, None, stream, &journal);
    let fails = |stream: &mut dyn Read, expect: &str| {
        let error = put(stream).unwrap_err().to_string();
        let service = mock.service.lock();
        assert!(
            error.contains(expect) && service.uploads.is_empty() && service.objects.is_empty(),
            "{error}"
        );
    };
    fails(&mut bytes.as_slice().chain(Broken), "bad sector");
    mock.service.lock().mishaps = [None; 2].into_iter().chain([SLOW_DOWN; 6]).collect();
    fails(&mut bytes.as_slice(), "SlowDown");
    mock.service.lock().fails_to_complete = true;
    fails(&mut &bytes[..9], "InternalError");
    mock.service.lock().fails_to_complete = false;
    mock.service.lock().mishaps = [None, None, SLOW_DOWN, None, Some(Mishap::LostResponse)].into();
    put(&mut bytes.as_slice()).unwrap();
    assert!(get(&bucket, "k").unwrap() == bytes && !journal.exists());

    mock.service.lock().uploads.insert("killed".into(), Default::default());
    fs::write(&journal, "k\nkilled").unwrap();
    bucket.abort_interrupted(&journal);
    assert!(mock.service.lock().uploads.is_empty() && !journal.exists());
}

#[test]
fn the_option_puts_the_bucket_into_the_host_name() {
    let mock = Mock::start();
    let url = |style| {
        let mut options = mock.options.clone();
        (options.backup.s3_endpoint, options.backup.s3_url_style) =
            (Some("http://s3.localhost:9000".into()), style);
        Bucket::open("b/site", &options).unwrap().s3.object_url("k").to_string()
    };
    assert_eq!(url(None), "http://s3.localhost:9000/b/k");
    assert_eq!(url(Some(Addressing::VirtualHost)), "http://b.s3.localhost:9000/k");
}

#[test]
fn s3_errors_give_true_advice_and_omit_credentials() {
    let said = |status: u16, text: &str| {
        let refusal =
            if let Some(Document::Error(refusal)) = xml::parse(text) { refusal } else { Refusal::default() };
        Failure::of_response(status.try_into().unwrap(), &refusal, false)
    };
    for (status, code, cause, advice) in [
        (404, "NoSuchBucket", Cause::Other, "create the bucket, or correct s3-bucket"),
        (404, "NoSuchKey", Cause::Missing, "NoSuchKey (No & never)"),
        (507, "XMinioStorageFull", Cause::Declined, "free space in the bucket"),
        (403, "InvalidAccessKeyId", Cause::Other, "does not know their key"),
        (400, "ExpiredToken", Cause::Other, "have expired"),
        (403, "InvalidObjectState", Cause::Unusable, "cold storage"),
        (403, "RequestTimeTooSkewed", Cause::Other, "set this host's clock"),
        (400, "AuthorizationQueryParametersError", Cause::Other, "set s3-region"),
        (503, "SlowDown", Cause::Transient, "overloaded"),
    ] {
        let text = format!(
            "<Error><Code>{code}</Code><Message>No &amp; never</Message><AWSAccessKeyId>ID</AWSAccessKeyId></Error>"
        );
        let failure = said(status, &text);
        assert!(
            failure.cause == cause && failure.why.contains(advice) && !failure.why.contains("ID"),
            "{failure:?}"
        );
    }
    assert!(said(502, "<html>").why.starts_with("502 Bad Gateway: the service is"));
}
