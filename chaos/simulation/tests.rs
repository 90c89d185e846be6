//! Tests of the simulation itself, with an echo server.

use std::{
    collections::HashMap,
    io::ErrorKind,
    time::{Instant, SystemTime},
};

use platform::net::{KeepAlive, Listener, Socket, connect};
use tokio::{
    io::{AsyncReadExt, AsyncWriteExt},
    time::{sleep, timeout},
};

use super::*;
use crate::network::{Verdict, intercept};

const SECOND: Duration = Duration::from_secs(1);

async fn echo() {
    let listener = Listener::bind("0.0.0.0", 7).await.unwrap();
    loop {
        let (mut read, mut write) = tokio::io::split(listener.accept().await.unwrap().0);
        tokio::spawn(async move { tokio::io::copy(&mut read, &mut write).await });
    }
}

async fn connected(keep_alive: Option<KeepAlive>) -> (Host, Process, Socket) {
    let host = Host::new("server", Ipv4Addr::new(10, 0, 0, 1));
    let process = host.spawn("echo", echo());
    sleep(SECOND).await;
    let mut socket = connect("server", 7, keep_alive).await.unwrap();
    assert_eq!(ping(&mut socket).await, Ok(()));
    (host, process, socket)
}

async fn ping(socket: &mut Socket) -> Result<(), ErrorKind> {
    socket.write_u8(1).await.and(socket.read_u8().await).map(drop).map_err(|error| error.kind())
}

#[test]
fn a_seed_determines_random_numbers_and_packets() {
    let drawn = |seed| {
        run(seed, async || {
            let _connection = connected(None).await;
            let map: HashMap<u8, ()> = (0..20).map(|key| (key, ())).collect();
            (rand::random::<u64>(), map.into_keys().collect::<Vec<_>>(), trace())
        })
    };
    assert_eq!(drawn(7), drawn(7));
    let (one, other) = (drawn(7), drawn(8));
    assert!(one.0 != other.0 && one.1 != other.1 && one.2 != other.2);
}

#[test]
fn a_day_passes_at_once_and_each_host_has_its_wall_clock() {
    let real = Instant::now();
    run(0, async || {
        let (start, wall) = (Instant::now(), SystemTime::now());
        skip(86_400 * SECOND).await;
        assert_eq!(start.elapsed(), 86_400 * SECOND);
        Host::current().set_clock_offset(-400);
        delay(SECOND).await;
        assert_eq!((start.elapsed(), wall.elapsed().unwrap()), (86_401 * SECOND, 86_001 * SECOND));
    });
    assert!(real.elapsed() < 3600 * SECOND);
}

#[test]
fn a_killed_process_closes_its_connections_and_a_paused_one_does_not() {
    run(0, async || {
        let (_, process, mut socket) = connected(None).await;
        process.set_paused(true);
        assert!(connect("server", 7, None).await.is_ok());
        assert!(timeout(5 * SECOND, ping(&mut socket)).await.is_err());
        process.set_paused(false);
        assert_eq!(socket.read_u8().await.unwrap(), 1);
        process.kill();
        assert_eq!(ping(&mut socket).await, Err(ErrorKind::UnexpectedEof));
        assert_eq!(connect("server", 7, None).await.err().unwrap().kind(), ErrorKind::ConnectionRefused);
    });
}

#[test]
fn a_host_without_power_is_silent_and_resets_old_connections_when_it_is_back() {
    run(0, async || {
        let (host, _, mut socket) = connected(None).await;
        host.power_off();
        assert!(timeout(5 * SECOND, ping(&mut socket)).await.is_err());
        host.power_on();
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::ConnectionReset);
    });
}

#[test]
fn keep_alive_detects_a_dead_peer() {
    run(0, async || {
        let settings = KeepAlive { idle: 3 * SECOND, interval: SECOND, probes: 5, user_timeout: None };
        let (host, _, mut socket) = connected(Some(settings)).await;
        let start = Instant::now();
        host.power_off();
        assert_eq!(socket.read_u8().await.unwrap_err().kind(), ErrorKind::TimedOut);
        assert_eq!(start.elapsed().as_secs_f64().round(), 8.0);
    });
}

#[test]
fn data_is_sent_again_after_a_partition_with_the_backoff_of_linux() {
    run(0, async || {
        let (_, _, mut socket) = connected(None).await;
        let (start, partition) = (Instant::now(), intercept(|_| Verdict::Drop));
        assert!(timeout(2 * SECOND, ping(&mut socket)).await.is_err());
        drop(partition);
        assert_eq!(socket.read_u8().await.unwrap(), 1);
        assert_eq!(start.elapsed().as_millis() / 100, 30, "after 0.2, 0.6, 1.4 and 3 s");
    });
}

#[test]
fn a_panic_ends_its_process_and_is_recorded() {
    run(0, async || {
        Host::new("server", Ipv4Addr::new(10, 0, 0, 1))
            .spawn("broken", async { panic!("a bug") })
            .exited()
            .await;
        let panics = take_panics();
        assert!(
            matches!(&panics[..], [Panic { host, text, .. }] if host == "server" && text.ends_with("a bug"))
        );
    });
}
