//! The changes that devices make to a container's configuration. The container's own settings take precedence.

use std::path::Path;

use super::proto::plugin::Edits;
use crate::runtime::cri;

impl Edits {
    /// Checks that the device nodes exist, so that a wrong answer is not kept.
    pub(super) fn check_paths(&self) -> Result<(), String> {
        let missing = self.devices.iter().find(|device| !Path::new(&device.host_path).exists());
        missing.map_or(Ok(()), |device| {
            Err(format!("the device {} does not exist on the node", device.host_path))
        })
    }

    /// The name of a device that the container gets only if the runtime has CDI. Some plugins name theirs in both ways.
    pub(crate) fn needed_cdi_name(&self) -> Option<&str> {
        self.cdi_devices.first().filter(|_| self.devices.is_empty()).map(|device| &*device.name)
    }

    /// Adds the variables that the container does not define.
    pub(crate) fn define(&self, variables: &mut Vec<(String, String)>) {
        for (name, value) in &self.envs {
            if variables.iter().all(|(other, _)| other != name) {
                variables.push((name.clone(), value.clone()));
            }
        }
    }

    /// Adds everything but the variables.
    pub(crate) fn apply(self, config: &mut cri::ContainerConfig) {
        for mount in self.mounts {
            if config.mounts.iter().all(|other| other.container_path != mount.container_path) {
                let (container_path, host_path, readonly) =
                    (mount.container_path, mount.host_path, mount.read_only);
                config.mounts.push(cri::Mount { container_path, host_path, readonly, ..Default::default() });
            }
        }
        for node in self.devices {
            if config.devices.iter().all(|other| other.container_path != node.container_path) {
                let (container_path, host_path, permissions) =
                    (node.container_path, node.host_path, node.permissions);
                config.devices.push(cri::Device { container_path, host_path, permissions });
            }
        }
        for device in self.cdi_devices.into_iter().map(|device| cri::CdiDevice { name: device.name }) {
            if !config.cdi_devices.contains(&device) {
                config.cdi_devices.push(device);
            }
        }
        for (key, value) in self.annotations {
            config.annotations.entry(key).or_insert(value);
        }
    }
}
