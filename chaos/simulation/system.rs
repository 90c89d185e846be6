//! The [`Platform`] of simulated programs.

use std::{io, path::Path, sync::Arc, time::Duration};

use futures::future::BoxFuture;
use platform::{
    Platform,
    disk::{ColumnFamily, Database, Space},
    net::{KeepAlive, Listener, Socket},
    threads::{Priority, RuntimeThread},
};
use rand::RngExt;
use tokio::task::JoinHandle;

use crate::{
    Host,
    network::socket,
    scheduler,
    world::{self, Location},
};

const PREEMPTION_CHANCE: f64 = 0.15;
const MAX_PREEMPTION: Duration = Duration::from_secs(1);

pub(crate) struct Simulated;

impl Platform for Simulated {
    fn listen<'a>(&'a self, host: &'a str, port: u16) -> BoxFuture<'a, io::Result<Listener>> {
        Box::pin(async move { socket::listen(host, port) })
    }

    fn connect<'a>(
        &'a self,
        host: &'a str,
        port: u16,
        keep_alive: Option<KeepAlive>,
    ) -> BoxFuture<'a, io::Result<Socket>> {
        Box::pin(socket::connect(host, port, keep_alive))
    }

    fn spawn_thread(&self, _: &str, work: BoxFuture<'static, ()>) -> io::Result<()> {
        tokio::spawn(work);
        Ok(())
    }

    fn spawn_blocking(&self, work: Box<dyn FnOnce() + Send>) -> JoinHandle<()> {
        tokio::spawn(async { work() })
    }

    fn start_runtime(&self, name: &str, _: Priority) -> io::Result<RuntimeThread> {
        let process = world::with(|world| world.current_thread().process);
        let (id, runtime) = scheduler::start_thread(Location { process, name: name.into() });
        Ok(RuntimeThread::new(runtime, StopOnDrop(id)))
    }

    fn open_database(&self, path: &Path, families: &[ColumnFamily]) -> Option<io::Result<Arc<dyn Database>>> {
        world::with(|world| {
            let process = world.current_thread().process;
            world.processes[process.0].uses_disk = true;
        });
        Some(Host::current().disk().open(path, families))
    }

    fn disk_space(&self, _: &Path) -> io::Result<Space> {
        Ok(Host::current().disk().space())
    }

    fn preemption(&self) -> Option<Duration> {
        world::with(|world| {
            let is_hit = world.preempts && world.random.random_bool(PREEMPTION_CHANCE);
            is_hit.then(|| MAX_PREEMPTION.mul_f64(world.random.random::<f64>().powi(2)))
        })
    }

    fn hostname(&self) -> String {
        world::with(|world| world.current_host().name.clone())
    }
}

/// Owns the thread with this ID.
struct StopOnDrop(usize);

impl Drop for StopOnDrop {
    fn drop(&mut self) {
        world::try_with(|world| world.thread(self.0).map(|thread| thread.is_stopped = true));
    }
}
