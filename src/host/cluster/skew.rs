//! The version skew policy: which releases may run in one cluster.
//!
//! Kubernetes lets masters differ by one minor version. Trireme allows two, because it has no release for 1.36.

use host_base::{Error, Result};
use host_config::components::Role;
use serve::version::minor_of;

/// Rejects a host of version `own` if its skew from the masters' version is too large.
pub fn check(role: Role, own: &str, masters: &str) -> Result<()> {
    let (allowed, rule) = match role {
        Role::Master => (-2..=2, "masters may differ by two minor versions"),
        Role::Worker => {
            (-3..=0, "a worker may be up to three minor versions older than the masters, and not newer")
        }
    };
    match minor_of(own).zip(minor_of(masters)) {
        Some((own, masters)) if allowed.contains(&(i32::from(own) - i32::from(masters))) => Ok(()),
        _ => Err(Error::Refused(format!(
            "Kubernetes {own} is too far from the cluster's {masters}: {rule}. Use a release within that range"
        ))),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_too_far_apart_are_refused() {
        let allowed = |role| -> Vec<u8> {
            (30..40)
                .filter(|minor| check(role, &format!("v1.{minor}.2"), "v1.35.0+trireme.1").is_ok())
                .collect()
        };
        assert_eq!(allowed(Role::Master), [33, 34, 35, 36, 37]);
        assert_eq!(allowed(Role::Worker), [32, 33, 34, 35]);
        assert!(check(Role::Master, "v2.35.0", "v1.35.0").is_err());
    }
}
