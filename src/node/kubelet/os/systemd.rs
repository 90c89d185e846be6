//! The D-Bus interface of systemd's manager, as far as the kubelet uses it.

use zbus::{OwnedObjectPath, Result, Variant};

/// Unit properties by name.
pub(crate) type Properties<'a> = Vec<(&'a str, Variant<'a>)>;

#[zbus::proxy(
    interface = "org.freedesktop.systemd1.Manager",
    default_service = "org.freedesktop.systemd1",
    default_path = "/org/freedesktop/systemd1"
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
