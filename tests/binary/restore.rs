//! Tests that `trireme restore` goes on with a download that an earlier run has begun.

use std::{
    fs,
    io::{BufRead, BufReader, Write},
    net::TcpListener,
    os::unix::fs::PermissionsExt,
    process::Command,
    thread,
};

const SIZE: usize = 2000;
const HALF: usize = SIZE / 2;

fn response(status: &str, length: usize, body: &str) -> String {
    format!("HTTP/1.1 {status}\r\ncontent-length: {length}\r\nconnection: close\r\n\r\n{body}")
}

#[test]
#[ignore = "needs root"]
fn a_second_restore_goes_on_with_the_download_of_the_first() {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let endpoint = format!("--backup-s3-endpoint=http://{}", listener.local_addr().unwrap());
    let half = "x".repeat(HALF);
    let expired = "<Error><Code>ExpiredToken</Code></Error>";
    // Each run asks for the object's size first.
    let size = response("200 OK", SIZE, "");
    let responses = [
        size.clone(),
        response("200 OK", SIZE, &half),
        response("400 Bad Request", expired.len(), expired),
        size,
        response("206 Partial Content", HALF, &half),
    ];
    let bucket = thread::spawn(move || {
        responses.map(|response| {
            let (mut stream, _) = listener.accept().unwrap();
            let head =
                BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty());
            let range = head.filter(|line| line.starts_with("range:")).collect::<String>();
            stream.write_all(response.as_bytes()).unwrap();
            range
        })
    });
    let folder = tempfile::tempdir().unwrap();
    let credentials = folder.path().join("s3.env");
    fs::write(&credentials, "AWS_ACCESS_KEY_ID=id\nAWS_SECRET_ACCESS_KEY=secret\n").unwrap();
    fs::set_permissions(&credentials, fs::Permissions::from_mode(0o600)).unwrap();
    let restore = || {
        let mut command = Command::new(env!("CARGO_BIN_EXE_trireme"));
        command.args(["restore", "--check", "s3://bucket/key", &endpoint]);
        command.arg("--backup-s3-credentials-file").arg(&credentials).arg("--data-dir").arg(folder.path());
        String::from_utf8(command.output().unwrap().stderr).unwrap()
    };
    for expect in ["The next restore goes on from here", "is no whole backup"] {
        let said = restore();
        assert!(said.contains(expect), "{said}");
    }
    let rest = format!("range: bytes={HALF}-");
    assert_eq!(bucket.join().unwrap(), ["", "", &rest, "", &rest]);
    assert_eq!(fs::read_dir(folder.path()).unwrap().count(), 1, "nothing is left");
}
