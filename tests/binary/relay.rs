//! `trireme relay` in front of a real master.

use std::io::{BufRead, BufReader};
use std::net::{Shutdown, TcpListener, TcpStream};
use std::process::{Command, Stdio};
use std::sync::mpsc::{Receiver, channel};
use std::time::{Duration, Instant};

use futures::{AsyncBufReadExt, TryStreamExt};
use nix::sys::signal::{Signal, kill};
use nix::unistd::Pid;
use relay::{Backend, Config};

use crate::all::{Master, PROCESS_TIMEOUT, Running, TRIREME};
use crate::port;

struct Relay {
    process: Running,
    log: Receiver<String>,
}

impl Relay {
    /// Starts a relay from `port` to `server`, and waits until it finds that ready.
    fn start(master: &Master, port: u16, server: u16) -> Self {
        let mut process = Running(command(master, port, server).stderr(Stdio::piped()).spawn().unwrap());
        let lines = BufReader::new(process.0.stderr.take().unwrap()).lines();
        let (sender, log) = channel();
        std::thread::spawn(move || lines.map_while(Result::ok).try_for_each(|line| sender.send(line)));
        let relay = Self { process, log };
        relay.log_until("relay: ready");
        relay
    }

    /// The warnings before the next line with this text.
    fn log_until(&self, text: &str) -> Vec<String> {
        let lines = std::iter::repeat_with(|| self.log.recv_timeout(PROCESS_TIMEOUT).expect(text));
        lines.take_while(|line| !line.contains(text)).filter(|line| line.contains("WARN")).collect()
    }
}

fn command(master: &Master, port: u16, server: u16) -> Command {
    let config = Config {
        listen: vec![([127, 0, 0, 1], port).into()],
        servers: vec![Backend { name: "m1".into(), address: ([127, 0, 0, 1], server).into() }],
        authority: master.folder.path().join("pki/ca.crt"),
    };
    let file = master.folder.path().join("relay.yaml");
    std::fs::write(&file, config.text()).unwrap();
    let mut command = Command::new(TRIREME);
    command.args(["relay", "--config"]).arg(file).env("RUST_LOG", "error,relay=debug");
    command
}

fn signal(process: &Running, signal: Signal) {
    kill(Pid::from_raw(process.0.id() as i32), signal).unwrap();
}

/// Requests a path from a port as the administrator, and returns the lines of the answer as they come.
async fn lines(
    master: &Master,
    port: u16,
    path: &str,
) -> impl TryStreamExt<Ok = String, Error = std::io::Error> + Unpin + use<> {
    let admin = std::fs::read_to_string(master.folder.path().join("admin.conf")).unwrap();
    let file = master.folder.path().join("test.conf");
    std::fs::write(&file, admin.replace(&format!(":{}", master.api), &format!(":{port}"))).unwrap();
    let client = client::connect(&file, "test").await.unwrap().kube();
    let request = http::Request::get(path).body(Vec::new()).unwrap();
    Box::pin(client.request_stream(request).await.unwrap()).lines()
}

/// Forwards each connection to a port after a second. Returns the port that it listens on.
fn forward_slowly(port: u16) -> u16 {
    let listener = TcpListener::bind("127.0.0.1:0").unwrap();
    let own = listener.local_addr().unwrap().port();
    let copy = |mut from: &TcpStream, mut to: &TcpStream| {
        let _ = std::io::copy(&mut from, &mut to);
        let _ = to.shutdown(Shutdown::Both);
    };
    let forward = move |client: TcpStream| {
        std::thread::sleep(Duration::from_secs(1));
        let Ok(server) = TcpStream::connect(("127.0.0.1", port)) else { return };
        std::thread::scope(|scope| {
            scope.spawn(|| copy(&client, &server));
            copy(&server, &client);
        });
    };
    std::thread::spawn(move || {
        listener.incoming().flatten().for_each(|client| drop(std::thread::spawn(move || forward(client))));
    });
    own
}

#[test]
fn a_slow_server_is_kept_until_it_dies() {
    let master = Master::new();
    let running = master.start();
    let relay = Relay::start(&master, port::free().unwrap(), forward_slowly(master.api));
    signal(&running, Signal::SIGSTOP);
    std::thread::sleep(Duration::from_secs(4));
    assert_eq!(Vec::from_iter(relay.log.try_iter().filter(|line| line.contains("WARN"))), [""; 0]);
    drop(running);
    relay.log_until("not ready: cannot read /readyz");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_server_reports_until_it_stops_and_is_then_drained() {
    let master = Master::new();
    let running = master.start();
    let port = port::free().unwrap();
    let relay = Relay::start(&master, port, master.api);
    let mut reports = lines(&master, port, "/readyz?shutdown=404&follow=true").await;
    let mut next = async || {
        Some(serde_json::from_str::<serde_json::Value>(&reports.try_next().await.unwrap()?).unwrap())
    };
    assert_eq!(next().await, Some(serde_json::json!({"status": 200, "silent": []})));
    signal(&running, Signal::SIGTERM);
    while next().await.unwrap()["status"] != 404 {}
    assert_eq!(next().await, None);
    assert_eq!(relay.log_until("draining"), [""; 0]);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_replaced_relay_finishes_its_requests_and_follows_the_servers_until_then() {
    let master = Master::new();
    let running = master.start();
    let port = port::free().unwrap();
    let mut former = Relay::start(&master, port, master.api);
    let mut open = lines(&master, port, "/readyz?follow=true").await;
    let _next = Relay::start(&master, port, master.api);
    signal(&former.process, Signal::SIGUSR1);
    former.log_until("replaced");
    assert_eq!(lines(&master, port, "/readyz").await.try_next().await.unwrap().unwrap(), "ok");
    for _ in 0..8 {
        open.try_next().await.unwrap().unwrap();
    }
    // The server's death would end the last connection, and with it the relay.
    signal(&running, Signal::SIGSTOP);
    former.log_until("has not answered for long");
    drop((running, open));
    let begun = Instant::now();
    while former.process.0.try_wait().unwrap().is_none() {
        assert!(begun.elapsed() < PROCESS_TIMEOUT, "the former relay goes on without connections");
        tokio::time::sleep(Duration::from_millis(20)).await;
    }
}

#[test]
fn a_start_in_the_background_returns_when_the_port_is_open_or_says_why_not() {
    let master = Master::new();
    let pid_file = master.folder.path().join("pid");
    let taken = TcpListener::bind("127.0.0.1:0").unwrap();
    let start = |port| {
        let mut command = command(&master, port, master.api);
        command.arg("--pid-file").arg(&pid_file);
        command
    };
    let refused = start(taken.local_addr().unwrap().port()).output().unwrap();
    let text = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && text.contains("cannot listen on 127.0.0.1:"), "{text}");
    assert!(!pid_file.exists());

    let port = port::free().unwrap();
    assert!(start(port).stderr(Stdio::null()).status().unwrap().success());
    let connected = TcpStream::connect(("127.0.0.1", port));
    let pid = std::fs::read_to_string(&pid_file).unwrap().trim().parse().unwrap();
    kill(Pid::from_raw(pid), Signal::SIGTERM).unwrap();
    connected.unwrap();
}
