//! The cgroup paths of pods and containers under each cgroup driver.

use std::fmt::Write;

use meta::rules::qos::Qos;

/// A cgroup driver. The kubelet and the container runtime must use the same one.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Driver {
    /// Creates cgroups directly in the cgroup file system.
    #[default]
    Cgroupfs,
    /// Creates cgroups as systemd slices and scopes.
    Systemd,
}

impl Driver {
    /// Parses the value of `cgroupDriver`.
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "cgroupfs" => Some(Self::Cgroupfs),
            "systemd" => Some(Self::Systemd),
            _ => None,
        }
    }
}

/// Builds cgroup paths, relative to the root of a hierarchy.
#[derive(Debug, Clone, Default)]
pub struct Names {
    /// The cgroup driver of the kubelet and the container runtime.
    pub(crate) driver: Driver,
    /// `cgroupRoot`; empty for the root of the hierarchy.
    pub(crate) root: String,
    /// The name of the container runtime, which determines the names of container cgroups.
    pub(crate) runtime: String,
}

impl Names {
    /// The parent cgroup of all pods.
    pub(crate) fn all(&self) -> String {
        self.below_root(&["kubepods"])
    }

    /// The cgroup of a QoS class. Guaranteed pods are direct children of `kubepods`.
    pub(crate) fn class(&self, qos: Qos) -> String {
        self.below_root(parts(qos))
    }

    /// The cgroup of a pod.
    pub(crate) fn pod(&self, qos: Qos, uid: &str) -> String {
        self.below_root(&[parts(qos), &[&format!("pod{uid}")]].concat())
    }

    /// The cgroup that the runtime creates for a container inside the pod's cgroup.
    pub(crate) fn container(&self, pod: &str, id: &str) -> String {
        match (self.driver, self.runtime.as_str()) {
            (Driver::Cgroupfs, "cri-o") => format!("{pod}/crio-{id}"),
            (Driver::Cgroupfs, _) => format!("{pod}/{id}"),
            (Driver::Systemd, "cri-o") => format!("{pod}/crio-{id}.scope"),
            (Driver::Systemd, "docker") => format!("{pod}/docker-{id}.scope"),
            (Driver::Systemd, _) => format!("{pod}/cri-containerd-{id}.scope"),
        }
    }

    fn below_root(&self, parts: &[&str]) -> String {
        let root = self.root.split('/').filter(|part| !part.is_empty());
        let parts = root.chain(parts.iter().copied());
        let mut path = String::new();
        match self.driver {
            Driver::Cgroupfs => parts.for_each(|part| _ = write!(path, "/{part}")),
            Driver::Systemd => {
                // systemd nests slices by the dashes in their names, so dashes within a component are replaced.
                let mut slice = String::new();
                for part in parts {
                    let dash = if slice.is_empty() { "" } else { "-" };
                    let _ = write!(slice, "{dash}{}", part.replace('-', "_"));
                    let _ = write!(path, "/{slice}.slice");
                }
            }
        }
        path
    }
}

fn parts(qos: Qos) -> &'static [&'static str] {
    match qos {
        Qos::Guaranteed => &["kubepods"],
        Qos::Burstable => &["kubepods", "burstable"],
        Qos::BestEffort => &["kubepods", "besteffort"],
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_group_has_the_name_that_the_runtime_expects() {
        let check = |driver: &str, root: &str, qos: Qos, expect: &str| {
            let names =
                Names { driver: Driver::named(driver).unwrap(), root: root.into(), ..Names::default() };
            assert_eq!(names.container(&names.pod(qos, "a-b"), "c"), expect);
        };
        check("cgroupfs", "", Qos::Guaranteed, "/kubepods/poda-b/c");
        check("cgroupfs", "/w1", Qos::BestEffort, "/w1/kubepods/besteffort/poda-b/c");
        let pod = "/kubepods.slice/kubepods-poda_b.slice/cri-containerd-c.scope";
        check("systemd", "", Qos::Guaranteed, pod);
        let pod =
            "/kubepods.slice/kubepods-burstable.slice/kubepods-burstable-poda_b.slice/cri-containerd-c.scope";
        check("systemd", "", Qos::Burstable, pod);
        check(
            "systemd",
            "/w-1",
            Qos::Guaranteed,
            "/w_1.slice/w_1-kubepods.slice/w_1-kubepods-poda_b.slice/cri-containerd-c.scope",
        );
        let docker = Names { driver: Driver::Systemd, runtime: "docker".into(), ..Names::default() };
        assert_eq!(docker.container("/pod.slice", "c"), "/pod.slice/docker-c.scope");
        assert_eq!(Driver::named("Systemd"), None);
    }
}
