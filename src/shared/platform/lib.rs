//! The operating system as the control plane sees it: sockets, threads, disks and the host's name.
//!
//! A simulation replaces them through [`Platform`], and the control plane runs the same code either way. Clocks and
//! random numbers need no wrapper here: they come from the C library, whose functions a simulation overrides.
//! `.clippy.toml` forbids the ways around both.

pub mod disk;
pub mod files;
pub mod hash;
pub mod net;
pub mod planted;
pub mod tasks;
pub mod threads;

use std::{cell::Cell, io, net::SocketAddr, path::Path, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use tokio::task::JoinHandle;

use disk::{ColumnFamily, Database, Space};
use net::{KeepAlive, Listener, Socket};
use threads::{Priority, RuntimeThread};

/// The services of an operating system. The default methods are those of the real one.
pub trait Platform {
    /// See [`Listener::bind`].
    fn listen<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, io::Result<Listener>> {
        Box::pin(net::listen_tcp(host, port))
    }

    /// See [`net::connect`].
    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        keep_alive: Option<KeepAlive>,
    ) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(net::connect_tcp(host, port, keep_alive))
    }

    /// See [`threads::spawn`].
    fn spawn_thread(&self, name: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        threads::spawn_os_thread(name, work)
    }

    /// See [`threads::blocking`].
    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
        tokio::task::spawn_blocking(work)
    }

    /// See [`RuntimeThread::start`].
    fn start_runtime(&self, name: &str, priority: Priority) -> io::Result<RuntimeThread> {
        threads::start_os_runtime(name, priority)
    }

    /// Opens the database in a folder, if the platform has an engine of its own. Otherwise the store uses RocksDB.
    fn open_database(&self, _: &Path, _: &[ColumnFamily]) -> Option<io::Result<Arc<dyn Database>>> {
        None
    }

    /// The size and free space of the file system that holds a path.
    fn disk_space(&self, path: &Path) -> io::Result<Space> {
        disk::file_system_space(path)
    }

    /// The time that a task loses at a [`tasks::preemption_point`].
    fn preemption(&self) -> Option<Duration> {
        None
    }

    /// The host's name; empty if it cannot be read.
    fn hostname(&self) -> String {
        nix::unistd::gethostname().unwrap_or_default().to_string_lossy().into_owned()
    }
}

struct OperatingSystem;

impl Platform for OperatingSystem {}

thread_local! {
    static CURRENT: Cell<&'static (dyn Platform + Sync)> = const { Cell::new(&OperatingSystem) };
}

/// The platform of this thread.
pub fn current() -> &'static (dyn Platform + Sync) {
    CURRENT.get()
}

/// Replaces the platform of this thread.
pub fn install(platform: &'static (dyn Platform + Sync)) {
    CURRENT.set(platform);
}

/// Binds a listener to an IP address and port.
pub async fn listen(address: SocketAddr) -> io::Result<Listener> {
    Listener::bind(&address.ip().to_string(), address.port()).await
}
