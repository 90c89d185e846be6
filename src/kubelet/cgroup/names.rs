//! Names of pods' control groups, as each cgroup driver has them.

use std::fmt::Write;

use crate::pod::qos::Qos;

/// A cgroup driver: `cgroupfs` makes control groups in the file system, `systemd` as its slices and scopes.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum Driver {
    /// `cgroupfs`.
    #[default]
    Cgroupfs,
    /// `systemd`.
    Systemd,
}

impl Driver {
    /// The driver of this name, if it is one.
    pub(crate) fn named(name: &str) -> Option<Self> {
        match name {
            "cgroupfs" => Some(Self::Cgroupfs),
            "systemd" => Some(Self::Systemd),
            _ => None,
        }
    }
}

/// Where pods' groups are, below the hierarchies' roots.
#[derive(Debug, Clone, Default)]
pub struct Names {
    /// The cgroup driver of the kubelet and the container runtime.
    pub(crate) driver: Driver,
    /// The group above all pods' groups; empty: the hierarchies' roots.
    pub(crate) root: String,
    /// The container runtime's name, on which the names of containers' groups depend.
    pub(crate) runtime: String,
}

impl Names {
    /// The group of all pods.
    pub(crate) fn all(&self) -> String {
        self.below_root(&["kubepods"])
    }

    /// The group of a class's pods; guaranteed ones have none of their own.
    pub(crate) fn class(&self, qos: Qos) -> String {
        self.below_root(parts(qos))
    }

    /// A pod's group.
    pub(crate) fn pod(&self, qos: Qos, uid: &str) -> String {
        self.below_root(&[parts(qos), &[&format!("pod{uid}")]].concat())
    }

    /// The group that the runtime makes for a container in a pod's group.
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
                // A slice lies below those whose names it begins with, so a dash within a part would divide it.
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
