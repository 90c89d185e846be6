//! Runs `wireguard-go`, which serves the interface where the kernel has no WireGuard.
//!
//! Invariant: it outlives the proxy, as the kernel's would, and ends when its interface is removed.

use std::{env, io::ErrorKind, process::Stdio};

use tokio::{io::AsyncReadExt, net::UnixStream, process::Command};

use crate::Error;

/// The names of the program. Debian 12 has the second.
const PROGRAMS: [&str; 2] = ["wireguard-go", "wireguard"];

pub(super) fn start(device: &str) -> Result<(), Error> {
    let failed = |source| Error::Run {
        program: "wireguard-go, which a kernel without WireGuard needs".into(),
        package: "wireguard-go",
        source,
    };
    let path = env::var_os("PATH").unwrap_or_default();
    let mut candidates =
        PROGRAMS.iter().flat_map(|name| env::split_paths(&path).map(move |folder| folder.join(name)));
    let program = candidates.find(|file| file.is_file()).ok_or_else(|| failed(ErrorKind::NotFound.into()))?;
    // systemd ends all processes of a unit with it.
    let is_unit = env::var("SYSTEMD_EXEC_PID").is_ok_and(|pid| pid == std::process::id().to_string());
    let mut command = Command::new(if is_unit { "systemd-run".into() } else { program.clone() });
    if is_unit {
        command.args(["--scope", "--quiet", "--collect", "--slice-inherit"]).arg(program);
    }
    command.args(["--foreground", device]).stdin(Stdio::null()).spawn().map(drop).map_err(failed)
}

/// Waits until the program closes its socket. Never returns if it has none.
pub(super) async fn stopped(device: &str) {
    let Ok(mut socket) = UnixStream::connect(format!("/var/run/wireguard/{device}.sock")).await else {
        return std::future::pending().await;
    };
    let _ = socket.read_u8().await;
    tracing::warn!("wireguard-go has exited, starting it again");
}
