//! The main loop: it runs threads until none can go on, and then advances the clock to the next event or tick.
//!
//! Each simulated thread is a tokio runtime without an I/O driver, so a real socket panics. tokio does not reveal
//! when its next timer is due. All timers are therefore checked at every tick.

use std::{
    cell::Cell,
    future::poll_fn,
    rc::Rc,
    task::{Poll, Waker},
    time::Duration,
};

use rand::RngExt;
use tokio::runtime::{Builder, Handle};

use crate::{
    Process, c_library,
    world::{self, Event, Life, Location, Thread, World},
};

/// The usual time between two checks of all timers.
pub(crate) const TICK: Duration = Duration::from_millis(2);

thread_local! {
    /// The waker of [`until_idle`]. The runtime takes it when it has no task left to run.
    static WAITING: Cell<Option<Waker>> = const { Cell::new(None) };
}

/// Adds a thread, and returns its ID and its runtime.
pub(crate) fn start_thread(location: Location) -> (usize, Handle) {
    let idle = || WAITING.take().map_or((), Waker::wake);
    let runtime = Builder::new_current_thread().enable_time().on_thread_park(idle).build();
    let runtime = Rc::new(runtime.expect("a runtime without I/O needs no resources"));
    let (handle, metrics) = (runtime.handle().clone(), runtime.metrics());
    world::with(|world| {
        world.next_thread += 1;
        let id = world.next_thread;
        world.threads.push(Thread { id, location, runtime, metrics, is_stopped: false });
        (id, handle)
    })
}

/// Runs the simulation until `main` exits, and then ends all other processes.
pub(crate) fn run_until_exit(main: Process) {
    while main.is_alive() {
        match world::with(World::next_step) {
            Step::Drop(thread) => drop(thread),
            Step::Run(id) => run_thread(id, false),
            Step::Tick(ids) => ids.into_iter().for_each(|id| run_thread(id, true)),
            Step::Nothing => {}
        }
    }
    drop(world::with(|world| std::mem::take(&mut world.threads)));
}

enum Step {
    /// Drop the tasks of a thread that has ended.
    Drop(Thread),
    /// Run a thread that has a woken task.
    Run(usize),
    /// Check the timers of these threads, and run them.
    Tick(Vec<usize>),
    Nothing,
}

impl World {
    fn next_step(&mut self) -> Step {
        let mut woken = Vec::new();
        for (index, thread) in self.threads.iter().enumerate() {
            match self.life(thread.location.process) {
                life if life == Life::Dead || thread.is_stopped => {
                    self.current = Some(thread.location.clone());
                    return Step::Drop(self.threads.remove(index));
                }
                Life::Running if thread.metrics.global_queue_depth() > 0 => woken.push(thread.id),
                _ => {}
            }
        }
        if woken.is_empty() {
            self.advance()
        } else {
            Step::Run(woken[self.random.random_range(0..woken.len())])
        }
    }

    /// Advances the clock to the next event, and handles it, or else to the next tick.
    fn advance(&mut self) -> Step {
        let Some(event) = self.events.first_entry().filter(|event| event.key().0 < self.next_tick) else {
            c_library::advance_to(self.next_tick);
            self.next_tick += self.tick;
            let mut ids: Vec<usize> = self.threads.iter().map(|thread| thread.id).collect();
            let first = self.random.random_range(0..ids.len());
            ids.rotate_left(first);
            return Step::Tick(ids);
        };
        c_library::advance_to(event.key().0);
        match event.remove() {
            Event::Wake(wake) => _ = wake.send(()),
            Event::Tcp(event) => self.handle_tcp(event),
        }
        Step::Nothing
    }

    /// Makes a thread the current one, and returns its runtime, if the thread may run.
    fn enter(&mut self, id: usize) -> Option<Rc<tokio::runtime::Runtime>> {
        let thread = self.thread(id).filter(|thread| !thread.is_stopped)?;
        let (location, runtime) = (thread.location.clone(), thread.runtime.clone());
        if self.life(location.process) != Life::Running {
            return None;
        }
        self.current = Some(location);
        c_library::set_clock_offset(self.current_host().clock_offset);
        Some(runtime)
    }
}

fn run_thread(id: usize, checks_timers: bool) {
    let Some(runtime) = world::with(|world| world.enter(id)) else { return };
    runtime.block_on(async {
        if checks_timers {
            tokio::task::yield_now().await;
        }
        until_idle().await;
    });
}

/// Completes when the current runtime has no task left to run.
async fn until_idle() {
    let mut has_waited = false;
    poll_fn(|context| {
        if has_waited && WAITING.take().is_none() {
            return Poll::Ready(());
        }
        has_waited = true;
        WAITING.set(Some(context.waker().clone()));
        Poll::Pending
    })
    .await;
}
