//! Delays a host's traffic with `wirefilter`, which works without netem in the kernel.
//!
//! Packets take this path: the host's cable, a small bridge, a tap device, `wirefilter`, another tap device, the switch.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use sandbox::layout::{Layout, SWITCH};
use sandbox::network::{BRIDGE, batch};
use sandbox::{Host, api, namespace, power};

use crate::{Error, Result, exec};

/// A delay between a host and the switch. It ends when this value is dropped, or when its thread ends.
pub(crate) struct Wire {
    /// The switch's namespace.
    switch: String,
    host: Host,
    delay: Duration,
    /// The folder of the sockets.
    hub: String,
    /// The commands of `ip` that remove the wire.
    removal: String,
    helpers: Vec<Helper>,
}

impl Wire {
    /// For a fault: delays each packet at the host's port by about `delay`.
    pub(super) fn insert(layout: &Layout, host: &Host, delay: Duration) -> Result<Self> {
        Self::lay(layout, host, delay, &host.port(), &format!("b-{}", host.name))
    }

    /// For a whole run. The wire's end becomes the host's port, so that all faults still work on it.
    pub(crate) fn extend(layout: &Layout, host: &Host, delay: Duration) -> Result<Self> {
        let (port, cable) = (host.port(), format!("c-{}", host.name));
        let rename = format!("link set {port} down\nlink set {port} name {cable}\nlink set {cable} up\n");
        batch(&layout.namespace(SWITCH), &rename)?;
        let wire = Self::lay(layout, host, delay, &cable, &port)?;
        wire.verify().map(|_| wire)
    }

    /// Connects the existing device `cable` to the switch through the new device `end`.
    fn lay(layout: &Layout, host: &Host, delay: Duration, cable: &str, end: &str) -> Result<Self> {
        let (tap, side) = (format!("t{end}"), format!("s{end}"));
        let mut wire = Self {
            switch: layout.namespace(SWITCH),
            host: host.clone(),
            delay,
            hub: host.path(&format!("wire-{end}")),
            removal: format!(
                "link set {cable} master {BRIDGE}\nlink del {tap}\nlink del {end}\nlink del {side}\n"
            ),
            helpers: Vec::new(),
        };
        let Self { switch, hub, helpers, .. } = &mut wire;
        let devices = format!(
            "tuntap add {tap} mode tap\ntuntap add {end} mode tap\nlink add {side} up type bridge forward_delay 0\n\
             link set {tap} up master {side}\nlink set {end} up master {BRIDGE}\n"
        );
        batch(switch, &devices)?;
        helpers.push(Helper::start(switch, &["vde_switch", "--hub", "--tap", &tap, "--sock", hub])?);
        api::wait("the start of vde_switch", Duration::from_secs(5), || {
            Ok(Path::new(hub).join("ctl").exists().then_some(()).ok_or("is vde-switch installed?".into()))
        })?;
        let (ends, varying) =
            (format!("{hub}:tap://{end}"), format!("{}+{}", delay.as_millis(), (delay / 4).as_millis()));
        helpers.push(Helper::start(switch, &["wirefilter", "-v", &ends, "-d", &varying])?);
        batch(switch, &format!("link set {cable} master {side}\n"))?;
        Ok(wire)
    }

    /// Returns the round trip from the switch to the host, if it shows the delay.
    pub(super) fn verify(&self) -> Result<Duration> {
        let namespace = format!("--net={}", namespace::file(&self.switch).display());
        let address = self.host.address.to_string();
        let ping = exec::run("nsenter", &[&namespace, "busybox", "ping", "-c1", "-W10", &address])?;
        let millis = ping.split("time=").nth(1).and_then(|rest| rest.split(' ').next()?.parse::<f64>().ok());
        let round_trip = millis.map(|millis| Duration::from_secs_f64(millis / 1000.0));
        round_trip
            .filter(|time| *time >= self.delay)
            .ok_or(Error::NoEffect(format!("a ping was not delayed: {ping}")))
    }
}

impl Drop for Wire {
    /// If the delay remains, the run notices later because the cluster does not recover.
    fn drop(&mut self) {
        let _ = batch(&self.switch, &self.removal);
        self.helpers.clear();
        let _ = power::remove(Path::new(&self.hub));
    }
}

/// A process in a network namespace that ends when this value is dropped, or when this thread ends.
struct Helper(Child);

impl Helper {
    fn start(namespace: &str, words: &[&str]) -> Result<Self> {
        let mut command = Command::new("setpriv");
        command.args(["--pdeathsig", "KILL", "setsid", "nsenter"]);
        command.arg(format!("--net={}", namespace::file(namespace).display())).args(words);
        // Both programs exit when their standard input ends.
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        command.spawn().map(Self).map_err(|source| Error::Program { program: "setpriv".into(), source })
    }
}

impl Drop for Helper {
    fn drop(&mut self) {
        let _ = self.0.kill().and_then(|()| self.0.wait());
    }
}
