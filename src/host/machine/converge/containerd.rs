//! The settings that Trireme wants in containerd's configuration, which is the operator's file. Pure.

use crate::{
    registries::config_path,
    runtime::{
        containerd,
        containerd_config::{Config, FILE},
        devices::{self, Missing},
    },
};

#[derive(Clone, Copy, Debug, Eq, PartialEq)]
pub(super) enum Setting {
    /// A folder for the files of registries.
    ConfigPath,
    /// The absence of the line that [`Self::ConfigPath`] adds.
    NoConfigPath,
    SystemdDriver,
    Devices {
        has_nvidia: bool,
    },
}

impl Setting {
    pub(super) fn is_missing(self, Config { file, dump }: &Config) -> bool {
        match self {
            Self::ConfigPath => config_path::folder(dump).is_none(),
            Self::NoConfigPath => config_path::without_path(file).is_some(),
            Self::SystemdDriver => !containerd::has_systemd_driver(dump),
            Self::Devices { has_nvidia } => Missing::of(file, dump, has_nvidia).any(),
        }
    }

    /// The file with this setting; `None` if it has an unknown form.
    pub(super) fn edit(self, Config { file, dump }: &Config) -> Option<String> {
        match self {
            Self::ConfigPath => config_path::with_path(file),
            Self::NoConfigPath => config_path::without_path(file),
            Self::SystemdDriver => containerd::with_systemd_driver(file),
            Self::Devices { has_nvidia } => Missing::of(file, dump, has_nvidia).add_to(file),
        }
    }

    /// Whether containerd's dump of the edited file has the setting. An imported file may override it.
    pub(super) fn has_effect(self, before: &Config, dump: String) -> bool {
        self == Self::NoConfigPath || !self.is_missing(&Config { file: before.file.clone(), dump })
    }

    pub(super) fn describe(self) -> String {
        let change = match self {
            Self::ConfigPath => "set config_path",
            Self::NoConfigPath => "unset config_path",
            Self::SystemdDriver => "set SystemdCgroup",
            Self::Devices { .. } => "add the settings for devices",
        };
        format!("{change} in {FILE}")
    }

    /// The message for an edit that cannot be made.
    pub(super) fn refusal(self) -> String {
        match self {
            Self::ConfigPath => {
                config_path::refusal("the file has an unknown form, or an imported file overrides it")
            }
            Self::NoConfigPath => {
                format!("containerd rejects {FILE} without Trireme's config_path: correct the file")
            }
            Self::SystemdDriver => containerd::cgroupfs_warning(),
            Self::Devices { .. } => devices::refusal(),
        }
    }
}
