//! The signals that end a cluster. They are read from a signalfd, because that shows whether the terminal sent one.

use nix::libc::SI_KERNEL;
use nix::sys::signal::{SigSet, Signal};
use nix::sys::signalfd::{SfdFlags, SignalFd};
use tokio::sync::mpsc::{UnboundedReceiver, unbounded_channel};

use crate::Error;

pub(crate) struct Received {
    pub(crate) signal: Signal,
    /// The terminal sends Ctrl-C to the whole process group, so a command in that group has it already. Many programs
    /// skip their cleanup at a second one.
    pub(crate) is_ctrl_c: bool,
}

/// Blocks SIGINT, SIGTERM and SIGHUP in this thread and in all later ones, and returns them as they arrive.
pub(crate) fn receive() -> Result<UnboundedReceiver<Received>, Error> {
    let mut signals = SigSet::from_iter([Signal::SIGINT, Signal::SIGTERM]);
    if !is_under_nohup() {
        signals.add(Signal::SIGHUP);
    }
    let file = signals.thread_block().and_then(|()| SignalFd::with_flags(&signals, SfdFlags::SFD_CLOEXEC));
    let file = file.map_err(Error::system("handle signals"))?;
    let (sender, receiver) = unbounded_channel();
    let read = move || {
        while let Ok(Some(info)) = file.read_signal()
            && let Ok(signal) = Signal::try_from(info.ssi_signo.cast_signed())
        {
            let is_ctrl_c = signal == Signal::SIGINT && info.ssi_code == SI_KERNEL;
            // The receiver is dropped only when the process is about to exit.
            let _ = sender.send(Received { signal, is_ctrl_c });
        }
    };
    std::thread::Builder::new()
        .name("signals".into())
        .spawn(read)
        .map_err(Error::system("start a thread"))?;
    Ok(receiver)
}

/// A blocked signal arrives even if it is ignored.
fn is_under_nohup() -> bool {
    let status = procfs::process::Process::myself().and_then(|process| process.status());
    status.is_ok_and(|status| status.sigign & (1 << (Signal::SIGHUP as i32 - 1)) != 0)
}
