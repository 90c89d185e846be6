//! The D-Bus interface of systemd's manager, as far as the kubelet uses it.

use zbus::{
    Result,
    zvariant::{OwnedObjectPath, Value},
};

/// Unit properties by name.
pub(crate) type Properties<'a> = Vec<(&'a str, Value<'a>)>;

#[zbus::proxy(
    interface = "org.freedesktop.systemd1.Manager",
    default_service = "org.freedesktop.systemd1",
    default_path = "/org/freedesktop/systemd1",
    gen_blocking = false
)]
pub(crate) trait Systemd {
    fn kill_unit(&self, name: &str, whom: &str, signal: i32) -> Result<()>;

    fn start_transient_unit(
        &self,
        name: &str,
        mode: &str,
        properties: &Properties<'_>,
        further: &[(&str, Properties<'_>)],
    ) -> Result<OwnedObjectPath>;

    fn set_unit_properties(&self, name: &str, runtime: bool, properties: &Properties<'_>) -> Result<()>;

    fn stop_unit(&self, name: &str, mode: &str) -> Result<OwnedObjectPath>;
}
