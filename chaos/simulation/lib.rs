//! A deterministic simulation of hosts, processes, clocks, a network and disks, in one thread.
//!
//! Programs run unchanged: `c_library` gives them clocks and random numbers, and `system` is their [`platform`].
//! Time passes only while no task can run, so computing takes no time, and idle hours cost little.
//!
//! Invariant: in a new process, a run depends only on its seed.

mod c_library;
pub mod conditions;
pub mod disk;
mod host;
pub mod network;
mod scheduler;
mod system;
#[cfg(test)]
mod tests;
mod world;

use std::{hash::Hasher, net::Ipv4Addr, panic, sync::Once, thread, time::Duration};

use tokio::sync::oneshot;

pub use c_library::heap_bytes;
pub use host::{Host, Process};
use world::{Event, World};

/// The stack of the simulation's thread, on which the tasks of all programs run.
const STACK_BYTES: usize = 64 << 20;
/// The number of ticks in which [`skip`] passes its time.
const SKIP_TICKS: u32 = 200;

/// A panic of a simulated program.
#[derive(Clone, Debug)]
pub struct Panic {
    /// The simulated time.
    pub at: Duration,
    /// The name of the program's host.
    pub host: String,
    /// The panic's location and message, on one line.
    pub text: String,
}

/// Runs a simulation until `main` returns. `main` runs on a host of its own, and creates the other hosts.
pub fn run<T: Send + 'static>(seed: u64, main: impl AsyncFnOnce() -> T + Send + 'static) -> T {
    static HOOK: Once = Once::new();
    HOOK.call_once(record_panics);
    let simulate = move || {
        c_library::start(seed);
        platform::install(&system::Simulated);
        world::set(Some(World::new(seed)));
        let (done, mut result) = oneshot::channel();
        let clients = Host::new("clients", Ipv4Addr::new(10, 255, 0, 1));
        scheduler::run_until_exit(clients.spawn("main", async { drop(done.send(main().await)) }));
        world::set(None);
        result.try_recv().expect("the simulation's main task has panicked")
    };
    let thread = thread::Builder::new().name("simulation".into()).stack_size(STACK_BYTES).spawn(simulate);
    thread.expect("a thread can be started").join().unwrap_or_else(|panic| panic::resume_unwind(panic))
}

/// Records panics, which tokio would swallow with their tasks.
fn record_panics() {
    let earlier = panic::take_hook();
    panic::set_hook(Box::new(move |info| {
        world::try_with(|world| {
            let (host, text) = (world.current_host().name.clone(), info.to_string().replace('\n', " "));
            world.panics.push(Panic { at: elapsed(), host, text });
        });
        earlier(info);
    }));
}

/// Sets whether tasks are sometimes delayed at their preemption points.
pub fn set_preemption(is_on: bool) {
    world::with(|world| world.preempts = is_on);
}

/// Returns the panics since the last call.
pub fn take_panics() -> Vec<Panic> {
    world::with(|world| std::mem::take(&mut world.panics))
}

/// The simulated time since the start.
pub fn elapsed() -> Duration {
    c_library::elapsed()
}

/// A hash of all packets so far and of their times. Two runs with the same trace have behaved alike.
pub fn trace() -> u64 {
    world::with(|world| world.trace.finish())
}

/// The names of the host and the thread that run now; `None` outside a simulation.
pub fn location() -> Option<(String, String)> {
    world::try_with(|world| (world.current_host().name.clone(), world.current_thread().name.to_string()))
}

/// Waits for exactly this time. tokio's timers are up to two milliseconds late.
pub async fn delay(length: Duration) {
    let (wake, woken) = oneshot::channel();
    world::with(|world| world.schedule(elapsed() + length, Event::Wake(wake)));
    // The sender is dropped only with the world.
    let _ = woken.await;
}

/// Lets a long time pass at little cost. Meanwhile the programs' timers fire rarely, as if the programs were paused.
pub async fn skip(length: Duration) {
    world::with(|world| world.tick = (length / SKIP_TICKS).max(scheduler::TICK));
    delay(length).await;
    world::with(|world| (world.tick, world.next_tick) = (scheduler::TICK, elapsed()));
}
