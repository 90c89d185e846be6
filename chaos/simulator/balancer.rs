//! A model of HAProxy with the configuration of a master (`src/host/config/balancer.rs`): round robin, health checks,
//! and the closing of all connections to a server that is marked down.

use std::sync::Arc;
use std::time::Duration;

use futures::future::join_all;
use host_config::{balancer::Timeouts, components::API_PORT};
use http_body_util::BodyExt;
use parking_lot::Mutex;
use platform::net::{self, KeepAlive, Listener, Socket};
use sandbox::Host;
use tokio::runtime::Handle;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::history::{MarkDown, Recorder};
use crate::script::Script;
use crate::workloads::{Api, Query};

const TIMEOUTS: Timeouts = Timeouts::MASTER;
/// `timeout check`.
const CHECK_TIMEOUT: Duration = Duration::from_secs(4);
/// The timeout of a check that follows an answer.
const FIRST_CHECK_TIMEOUT: Duration = Duration::from_secs(2);
/// The first attempt to connect, and `retries`.
const ATTEMPTS: usize = 4;
/// `error-limit`: this many failed connections in a row mark a server down.
const ERROR_LIMIT: u8 = 2;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum Health {
    #[default]
    Up,
    /// It is shutting down, and gets no new connections.
    Draining,
    Down,
}

/// The state of a server's last check.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
enum Request {
    #[default]
    Answered,
    Open,
    /// It is open, and the store's leader has named the server as silent.
    Frozen,
}

/// A master as an active server, or as a backup, which only needs an open port.
#[derive(Default)]
struct Server {
    name: String,
    address: String,
    is_backup: bool,
    health: Health,
    request: Request,
    failed_checks: u8,
    failed_connections: u8,
    /// Cancelled when the server is marked down.
    sessions: CancellationToken,
}

struct Servers {
    all: Vec<Server>,
    next: usize,
    recorder: Arc<Recorder>,
}

type Shared = Arc<Mutex<Servers>>;

fn time(setting: &str) -> Duration {
    serve::flags::duration(setting).expect("HAProxy's times are durations")
}

impl Server {
    fn mark_down(&mut self) {
        if std::mem::replace(&mut self.health, Health::Down) != Health::Down {
            tracing::info!(server = self.address, self.is_backup, "marked down");
            std::mem::take(&mut self.sessions).cancel();
        }
    }

    /// Returns the timeout for a request, or `None` if the check fails without one.
    fn begin_request(&mut self) -> Option<Duration> {
        let limit = match self.request {
            Request::Frozen if self.health != Health::Down => return None,
            Request::Answered => FIRST_CHECK_TIMEOUT,
            _ => CHECK_TIMEOUT,
        };
        self.request = Request::Open;
        Some(limit)
    }

    /// Records the result of a health check, and returns the pause until the next one.
    fn checked(&mut self, passed: Option<Health>) -> Duration {
        self.failed_checks = if passed.is_some() { 0 } else { self.failed_checks.saturating_add(1) };
        match passed {
            Some(Health::Draining) if self.health == Health::Down => {}
            Some(health) => self.health = health,
            None if self.failed_checks >= TIMEOUTS.fall => self.mark_down(),
            None => {}
        }
        time(match (self.health, self.failed_checks) {
            (Health::Down, _) if !self.is_backup => TIMEOUTS.down_inter,
            (_, 0) => TIMEOUTS.inter,
            _ => TIMEOUTS.fast_inter,
        })
    }

    fn connected(&mut self, has_succeeded: bool) {
        self.failed_connections = if has_succeeded { 0 } else { self.failed_connections.saturating_add(1) };
        if self.failed_connections >= ERROR_LIMIT && !self.is_backup {
            self.failed_connections = 0;
            self.mark_down();
        }
    }
}

impl Servers {
    /// Changes a server, and records if that marks it down.
    fn update<T>(&mut self, index: usize, change: impl FnOnce(&mut Server) -> T) -> T {
        let server = &mut self.all[index];
        let before = server.health;
        let result = change(server);
        if before != Health::Down && server.health == Health::Down && !server.is_backup {
            self.recorder.record(MarkDown { at: self.recorder.now(), master: server.name.clone() });
        }
        result
    }

    fn answered(&mut self, index: usize, headers: &http::HeaderMap) {
        self.all[index].request = Request::Answered;
        let named = Vec::from_iter(headers.get_all(meta::rules::hosts::SILENT_MASTER_HEADER));
        for server in
            self.all.iter_mut().filter(|server| server.request != Request::Answered && !named.is_empty())
        {
            let is_named = named.iter().any(|address| **address == server.address);
            server.request = if is_named { Request::Frozen } else { Request::Open };
        }
    }

    /// The next server that is up, or else the next backup.
    fn choose(&mut self) -> Option<usize> {
        let count = self.all.len();
        let up = (1..=count)
            .map(|step| (self.next + step) % count)
            .filter(|at| self.all[*at].health == Health::Up);
        self.next = up.min_by_key(|at| self.all[*at].is_backup)?;
        Some(self.next)
    }
}

/// The main function of the balancer's process.
pub(super) fn run(script: &Script) -> impl Future<Output = ()> + use<> {
    let both = |master: &Host| {
        [Some(script.workloads.connect(&master.name)), None].map(|api| {
            let server = Server {
                name: master.name.clone(),
                address: master.address.to_string(),
                is_backup: api.is_none(),
                ..Server::default()
            };
            (server, api)
        })
    };
    let (all, apis): (Vec<Server>, Vec<Option<Api>>) = script.masters().flat_map(both).unzip();
    let servers = Arc::new(Mutex::new(Servers { all, next: 0, recorder: script.recorder.clone() }));
    async move {
        let Ok(listener) = Listener::bind("0.0.0.0", API_PORT).await else { return };
        let checks = apis.into_iter().enumerate().map(|(index, api)| check_forever(&servers, index, api));
        let accept = async {
            while let Ok((client, _)) = listener.accept().await {
                tokio::spawn(forward(client, servers.clone()));
            }
        };
        tokio::join!(join_all(checks), accept);
    }
}

async fn check_forever(servers: &Shared, index: usize, api: Option<Api>) {
    let (api, address) =
        (api.map(|api| api.on(Handle::current())), servers.lock().all[index].address.clone());
    loop {
        let passed = check(servers, index, &address, api.as_ref()).await;
        let pause = servers.lock().update(index, |server| server.checked(passed));
        sleep(pause).await;
    }
}

/// A plain connection shows that the port is open, and then a lasting TLS connection asks the server.
async fn check(servers: &Shared, index: usize, address: &str, api: Option<&Api>) -> Option<Health> {
    let limit = time(TIMEOUTS.inter).min(time(TIMEOUTS.connect));
    timeout(limit, net::connect(address, API_PORT, None)).await.ok()?.ok()?;
    let Some(api) = api else { return Some(Health::Up) };
    let limit = servers.lock().all[index].begin_request()?;
    let answer = timeout(limit, api.open(&Query::get("/readyz?shutdown=404"))).await;
    let (head, body) = answer.inspect_err(|_| api.close()).ok()?.ok()?.into_parts();
    servers.lock().answered(index, &head.headers);
    timeout(limit, body.collect()).await.ok()?.ok()?;
    match head.status.as_u16() {
        200 => Some(Health::Up),
        404 => Some(Health::Draining),
        _ => None,
    }
}

async fn forward(mut client: Socket, servers: Shared) {
    let idle = time(TIMEOUTS.keep_alive);
    let keep_alive = Some(KeepAlive { idle, interval: idle, probes: 2, user_timeout: None });
    for _ in 0..ATTEMPTS {
        let Some(index) = servers.lock().choose() else { return };
        let (address, sessions) = {
            let server = &servers.lock().all[index];
            (server.address.clone(), server.sessions.clone())
        };
        let connected = timeout(time(TIMEOUTS.connect), net::connect(&address, API_PORT, keep_alive)).await;
        let connected = connected.ok().and_then(Result::ok);
        servers.lock().update(index, |server| server.connected(connected.is_some()));
        if let Some(mut server) = connected {
            sessions.run_until_cancelled(tokio::io::copy_bidirectional(&mut client, &mut server)).await;
            return;
        }
    }
}
