//! Watches a running program. Each of its pipes has a thread, so that the supervisor never blocks on one.

use std::{
    io::{self, BufRead, BufReader, Read, Write},
    os::unix::process::ExitStatusExt,
    panic::{AssertUnwindSafe, catch_unwind},
    process::{ChildStderr, ChildStdin, ChildStdout, ExitStatus},
    sync::{
        Arc, Weak,
        mpsc::{Receiver, SyncSender, sync_channel},
    },
    thread::{self, JoinHandle},
    time::{Duration, Instant},
};

use rustix::process::{Pid, WaitId, WaitIdOptions, waitid};
use tokio::sync::oneshot;

use crate::{Error, Limit, Output, Program, Result, family::Family, limit::MIN_PROGRESS_BYTES};

const CHECK_INTERVAL: Duration = Duration::from_millis(20);
const BUFFER_BYTES: usize = 64 << 10;
const MAX_QUEUED_EVENTS: usize = 64;
/// Beyond this, only the last line of the standard error is kept. tar(1) may have one for each of a volume's files.
const MAX_ERROR_BYTES: usize = 16 << 20;

enum Event {
    Printed(Vec<u8>),
    /// The standard output has ended.
    Closed,
    ErrorLine(String),
    /// The standard error has ended, and the program has exited.
    Exited(ExitStatus),
    Broken(io::Error, Option<ChildStdin>),
}

pub(crate) struct Supervisor {
    family: Arc<Family>,
    events: Receiver<Event>,
    /// Keeps `events` connected.
    sender: SyncSender<Event>,
    limit: Limit,
    output: Output,
    /// The input whose source has failed. It stays open until the program is killed.
    broken_input: Option<ChildStdin>,
}

impl Supervisor {
    pub(crate) fn spawn(program: Program) -> Result<Self> {
        let Program { mut command, limit, name, input, is_harmless } = program;
        let name = name.unwrap_or_else(|| {
            let words = [command.get_program()].into_iter().chain(command.get_args());
            Vec::from_iter(words.map(|word| word.to_string_lossy())).join(" ")
        });
        let mut child = command.spawn().map_err(Error::start(command.get_program()))?;
        let pid = Pid::from_child(&child);
        let input = input.zip(child.stdin.take());
        let stdout = child.stdout.take();
        let stderr = child.stderr.take();
        let (sender, events) = sync_channel(MAX_QUEUED_EVENTS);
        let output = Output { command: name, ..Output::default() };
        let own = Self { family: Arc::new(Family(child)), events, sender, limit, output, broken_input: None };
        own.on_thread(move |events| read_output(stdout, events))?;
        own.on_thread(move |events| read_errors(stderr, is_harmless, events).and_then(|()| exit(pid)))?;
        if let Some((reader, mut pipe)) = input {
            own.on_thread(move |_| {
                Ok(feed(reader, &mut pipe).err().map(|error| Event::Broken(error, Some(pipe))))
            })?;
        }
        Ok(own)
    }

    /// Runs `work`, and sends its last event.
    fn on_thread(
        &self,
        work: impl FnOnce(&SyncSender<Event>) -> io::Result<Option<Event>> + Send + 'static,
    ) -> Result<()> {
        let events = self.sender.clone();
        let run = move || {
            work(&events)
                .unwrap_or_else(|error| Some(Event::Broken(error, None)))
                .map(|last| events.send(last))
        };
        let spawned = thread::Builder::new().name("program".into()).spawn(run);
        spawned.map(drop).map_err(|error| self.broken(error)).inspect_err(|_| self.family.kill().wait())
    }

    fn broken(&self, source: io::Error) -> Error {
        Error::Exchange { command: self.output.command.clone(), source }
    }

    /// Gives the result to `report`, and then waits for the killed processes, which a disk can hold for ever.
    pub(crate) fn wait<E: From<Error>, T>(
        mut self,
        check: impl Fn() -> Result<(), E>,
        report: impl FnOnce(Result<Output, E>) -> T,
    ) -> T {
        if let Err(error) = self.watch(&check) {
            let killed = self.family.kill();
            drop(self.broken_input.take());
            let reported = report(Err(error));
            killed.wait();
            return reported;
        }
        let Self { family, output, .. } = self;
        // Otherwise the drop of a `Running` would kill the daemons that the program has started.
        drop(family);
        report(check().map(|()| output))
    }

    /// Helpers hold the pipes too, so their end means that all have exited.
    fn watch<E: From<Error>>(&mut self, check: &impl Fn() -> Result<(), E>) -> Result<(), E> {
        let mut period = Period { begun: Instant::now(), bytes_before: 0 };
        let mut checked = Instant::now();
        let mut is_closed = false;
        let mut has_exited = false;
        while !(is_closed && has_exited) {
            match self.events.recv_timeout(CHECK_INTERVAL) {
                Ok(Event::Printed(bytes)) => self.output.bytes.extend(bytes),
                Ok(Event::Closed) => is_closed = true,
                Ok(Event::ErrorLine(line)) => {
                    let errors = &mut self.output.errors;
                    errors.truncate(errors.floor_char_boundary(MAX_ERROR_BYTES));
                    errors.extend([&line, "\n"]);
                }
                Ok(Event::Exited(status)) => {
                    self.output.status = status;
                    has_exited = true;
                }
                Ok(Event::Broken(error, input)) => {
                    self.broken_input = input;
                    return Err(self.broken(error).into());
                }
                Err(_) => {}
            }
            if checked.elapsed() >= CHECK_INTERVAL && !(is_closed && has_exited) {
                checked = Instant::now();
                check()?;
                self.check_limit(&mut period)?;
            }
        }
        Ok(())
    }

    fn check_limit(&self, period: &mut Period) -> Result<()> {
        if period.begun.elapsed() < self.limit.period() {
            return Ok(());
        }
        if matches!(self.limit, Limit::Stall(_)) {
            // Without the kernel's counters, honest work cannot be told from a hang.
            let bytes = self.family.bytes_moved().unwrap_or(period.bytes_before + MIN_PROGRESS_BYTES);
            if bytes.abs_diff(period.bytes_before) >= MIN_PROGRESS_BYTES {
                *period = Period { begun: Instant::now(), bytes_before: bytes };
                return Ok(());
            }
        }
        let printed = self.output.text() + &self.output.errors;
        Err(Error::Late { command: self.output.command.clone(), limit: self.limit, printed })
    }
}

/// The current period of a limit.
struct Period {
    begun: Instant,
    bytes_before: u64,
}

fn feed(reader: impl Read, pipe: &mut ChildStdin) -> io::Result<()> {
    // A program that stops reading says why.
    let copy = AssertUnwindSafe(|| for_each_chunk(reader, |chunk| pipe.write_all(chunk).is_ok()));
    // Unwinding would close the pipe, which the program would take for the end.
    catch_unwind(copy).unwrap_or_else(|_| Err(io::Error::other("the source of the input has panicked")))
}

fn read_output(pipe: Option<ChildStdout>, events: &SyncSender<Event>) -> io::Result<Option<Event>> {
    if let Some(pipe) = pipe {
        for_each_chunk(pipe, |chunk| events.send(Event::Printed(chunk.into())).is_ok())?;
    }
    Ok(Some(Event::Closed))
}

/// Reads until the end, or until `take` refuses.
fn for_each_chunk(mut reader: impl Read, mut take: impl FnMut(&[u8]) -> bool) -> io::Result<()> {
    let mut buffer = vec![0; BUFFER_BYTES];
    loop {
        match reader.read(&mut buffer) {
            Ok(count) if count > 0 && take(&buffer[..count]) => {}
            Err(error) if error.kind() == io::ErrorKind::Interrupted => {}
            end => return end.map(drop),
        }
    }
}

fn read_errors(
    pipe: Option<ChildStderr>,
    is_harmless: fn(&str) -> bool,
    events: &SyncSender<Event>,
) -> io::Result<()> {
    for line in pipe.into_iter().flat_map(|pipe| BufReader::new(pipe).split(b'\n')) {
        let line = String::from_utf8_lossy(&line?).into_owned();
        if !is_harmless(&line) {
            events.send(Event::ErrorLine(line)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        }
    }
    Ok(())
}

/// Waits for the exit, and leaves the reaping to [`Family`].
fn exit(pid: Pid) -> io::Result<Option<Event>> {
    let wait = || waitid(WaitId::Pid(pid), WaitIdOptions::EXITED | WaitIdOptions::NOWAIT);
    let end = rustix::io::retry_on_intr(wait)?;
    let status = end.and_then(|end| end.exit_status().map(|code| code << 8).or(end.terminating_signal()));
    Ok(Some(Event::Exited(ExitStatus::from_raw(status.ok_or(io::ErrorKind::InvalidData)?))))
}

/// A program that a thread watches. Dropping this kills it at once, and leaves the waiting to that thread.
pub struct Running {
    family: Weak<Family>,
    supervisor: Option<JoinHandle<()>>,
    result: oneshot::Receiver<Result<Output>>,
    command: String,
}

impl Running {
    pub(crate) fn new(supervisor: Supervisor) -> Result<Self> {
        let family = Arc::downgrade(&supervisor.family);
        let command = supervisor.output.command.clone();
        let (sender, result) = oneshot::channel();
        let wait = move || supervisor.wait(|| Ok::<(), Error>(()), |done| drop(sender.send(done)));
        match thread::Builder::new().name("program".into()).spawn(wait) {
            Ok(thread) => Ok(Self { family, supervisor: Some(thread), result, command }),
            Err(source) => Err(Error::Exchange { command, source }),
        }
    }

    /// Waits for the end, whatever the exit status, or for the kill.
    pub async fn ended(mut self) -> Result<Output> {
        let result = (&mut self.result).await;
        result.map_err(|_| self.lost())?
    }

    /// Blocks until all its processes have exited.
    pub fn wait(mut self) -> Result<Output> {
        let _ = self.supervisor.take().map(JoinHandle::join);
        self.result.try_recv().map_err(|_| self.lost())?
    }

    fn lost(&self) -> Error {
        Error::Exchange { command: self.command.clone(), source: io::Error::other("its thread has panicked") }
    }
}

impl Drop for Running {
    fn drop(&mut self) {
        if let Some(family) = self.family.upgrade() {
            family.kill();
        }
    }
}
