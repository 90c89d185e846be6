//! containerd's settings for devices: CDI, and NVIDIA's runtime where it is installed. The operator's own settings stay.

use host_config::runtime::NVIDIA_PROGRAM;
use toml_edit::{DocumentMut, Item, Table, value};

use super::containerd_config::{self as config, RUNTIME_PLUGINS as PLUGINS};

/// The name of NVIDIA's runtime in containerd, and of its RuntimeClass.
pub const NVIDIA: &str = "nvidia";
const SHIM: &str = "io.containerd.runc.v2";

pub(crate) fn refusal() -> String {
    format!(
        "cannot prepare {} for devices, because of its form or an imported file: set enable_cdi there, and add {NVIDIA_PROGRAM} \
         as the runtime {NVIDIA} if the host has it",
        config::FILE
    )
}

/// The settings that containerd lacks.
#[derive(Debug, Default, PartialEq)]
pub(crate) struct Missing {
    cdi: bool,
    nvidia: bool,
    /// Whether the default runtime has the systemd cgroup driver. Another must have the same.
    has_systemd_driver: bool,
}

impl Missing {
    pub(crate) fn of(file: &str, dump: &str, has_nvidia: bool) -> Self {
        let dump: DocumentMut = dump.parse().unwrap_or_default();
        let find = |path: &[&str]| {
            let below = |plugin: &&str| {
                path.iter().try_fold(dump.get("plugins")?.get(plugin)?, |item, key| item.get(key))
            };
            PLUGINS.iter().find_map(below)
        };
        let default = find(&["containerd", "default_runtime_name"]).and_then(Item::as_str).unwrap_or("runc");
        let is = |path: &[&str], expect| find(path).and_then(Item::as_bool) == Some(expect);
        Self {
            cdi: is(&["enable_cdi"], false) && !file.contains("enable_cdi"),
            nvidia: has_nvidia && find(&["containerd", "runtimes", NVIDIA]).is_none(),
            has_systemd_driver: is(&["containerd", "runtimes", default, "options", "SystemdCgroup"], true),
        }
    }

    pub(crate) fn any(&self) -> bool {
        self.cdi || self.nvidia
    }

    /// The file with these settings; `None` if it has an unknown form.
    pub(crate) fn add_to(&self, file: &str) -> Option<String> {
        let mut file: DocumentMut = file.parse().ok()?;
        if !file.contains_key("version") && !file.contains_key("plugins") {
            file["version"] = value(2);
        }
        let plugin = config::runtime_plugin(file.get("version")?)?;
        let plugin = config::table(file.as_table_mut(), &["plugins", plugin])?;
        if self.cdi {
            plugin["enable_cdi"] = value(true);
        }
        if self.nvidia {
            let runtimes = config::table(plugin, &["containerd", "runtimes"])?;
            // The file's runtimes replace the built-in one.
            if runtimes.is_empty() {
                add_runtime(runtimes, "runc", "runc", self.has_systemd_driver)?;
            }
            add_runtime(runtimes, NVIDIA, NVIDIA_PROGRAM, self.has_systemd_driver)?;
        }
        Some(file.to_string())
    }
}

fn add_runtime(runtimes: &mut Table, name: &str, program: &str, has_systemd_driver: bool) -> Option<()> {
    config::table(runtimes, &[name])?["runtime_type"] = value(SHIM);
    let options = config::table(runtimes, &[name, "options"])?;
    options["BinaryName"] = value(program);
    options["SystemdCgroup"] = value(has_systemd_driver);
    Some(())
}

#[cfg(test)]
mod tests {
    use super::*;

    const RUNC: &str =
        "[plugins.'io.containerd.grpc.v1.cri'.containerd.runtimes.runc.options]\nSystemdCgroup = true\n";

    #[test]
    fn missing_settings_are_added_once_and_the_operators_stay() {
        let dump = format!("[plugins.'io.containerd.grpc.v1.cri']\nenable_cdi = false\n{RUNC}");
        let file = format!("# Ours.\nversion = 2\n{RUNC}");
        let missing = Missing::of(&file, &dump, true);
        assert_eq!(missing, Missing { cdi: true, nvidia: true, has_systemd_driver: true });
        let new = missing.add_to(&file).unwrap();
        assert!(new.starts_with("# Ours.") && new.contains("enable_cdi = true"), "{new}");
        assert!(
            new.ends_with(
                "nvidia.options]\nBinaryName = \"nvidia-container-runtime\"\nSystemdCgroup = true\n"
            ),
            "{new}"
        );
        assert!(!Missing::of(&file, &new, true).any());
        assert!(!Missing::of(&dump, &dump, false).any(), "the operator has turned CDI off");
        assert!(!Missing::of(&file, RUNC, false).any(), "containerd 1.6 has no such setting");
    }

    #[test]
    fn the_default_runtime_is_kept_in_each_version_of_the_file() {
        let missing = Missing { nvidia: true, ..Missing::default() };
        for (file, plugin) in [("", PLUGINS[0]), ("version = 3", PLUGINS[1]), ("version = 4", PLUGINS[1])] {
            assert!(
                missing.add_to(file).unwrap().contains(&format!("\"{plugin}\".containerd.runtimes.runc]"))
            );
        }
        assert_eq!(missing.add_to("[plugins.cri]"), None);
    }
}
