//! Tests of the requests to a bucket.

use std::{fs, io};

use super::{mock::Mock, *};

fn open(mock: &Mock) -> Bucket {
    Bucket::from_options(&mock.options).unwrap().unwrap()
}

fn get(bucket: &Bucket, key: &str) -> Result<Vec<u8>> {
    let mut bytes = Vec::new();
    bucket.get(key, &mut bytes).map(|()| bytes)
}

#[test]
fn changed_bytes_are_noticed_in_both_directions() {
    let mock = Mock::start();
    let bucket = open(&mock);
    ["a", "c", "d", "e"].iter().for_each(|key| bucket.put(key, b"data").unwrap());
    let (entries, now) = bucket.list().unwrap();
    assert_eq!((entries.len(), now.is_some(), get(&bucket, "a").unwrap()), (4, true, b"data".to_vec()));
    assert_eq!(bucket.size("a").unwrap(), 4);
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
    let bytes: Vec<u8> = (0..=250).cycle().take((5 << 20) + 9).collect();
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
    mock.service.lock().failing_part = (2, 3);
    fails(&mut bytes.as_slice(), "SlowDown");
    mock.service.lock().fails_to_complete = true;
    fails(&mut &bytes[..9], "InternalError");
    mock.service.lock().fails_to_complete = false;
    mock.service.lock().failing_part = (2, 2);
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
fn no_proxy_names_hosts_domains_and_networks() {
    let list = ["example.com", ".lan", "10.0.0.0/8"].map(str::to_owned);
    for host in ["example.com", "s3.example.com", "nas.lan", "10.1.2.3", "localhost", "[::1]"] {
        assert!(bypasses_proxy(host, &list), "{host}");
    }
    for host in ["badexample.com", "11.0.0.1"] {
        assert!(!bypasses_proxy(host, &list) && bypasses_proxy(host, &["*".into()]), "{host}");
    }
}

#[test]
fn s3_errors_give_advice_and_omit_credentials() {
    let said = |status: u16, code: &str| {
        let xml =
            format!("<Error><Code>{code}</Code><Message>No</Message><AWSAccessKeyId>ID</AWSAccessKeyId>");
        error_message(status.try_into().unwrap(), &xml, "upload")
    };
    assert_eq!(said(404, "NoSuchBucket"), "NoSuchBucket (No): create the bucket, or correct s3-bucket");
    assert_eq!(said(507, "XMinioStorageFull"), format!("XMinioStorageFull (No){BUCKET_FULL_ADVICE}"));
    assert!(!said(403, "InvalidAccessKeyId").contains("ID"));
    assert!(
        error_message(502.try_into().unwrap(), "<html>", "list")
            .starts_with("502 Bad Gateway: check the service")
    );
}
