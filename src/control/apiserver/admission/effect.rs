//! The `Effect` plugin warns users about the fields of a write that are dropped.

use super::review::{Plugin, Review};
use crate::user::{UserInfo, split_account};

pub(crate) struct Effect;

impl Plugin for Effect {
    /// Runs in this phase, because the fields are dropped before the next.
    async fn admit(&self, review: &mut Review<'_>) -> api::Result<()> {
        if let Some(new) = review.object.as_deref().filter(|_| !is_component(review.user)) {
            let warnings = strategy::dropped_field_warnings(review.scope.resource, new, review.old);
            warnings.into_iter().for_each(|text| review.warn(text));
        }
        Ok(())
    }
}

/// Whether the user is a system component. Components get no warning.
fn is_component(user: &UserInfo) -> bool {
    match split_account(&user.name) {
        Some((namespace, _)) => namespace == "kube-system",
        None => user.name.starts_with("system:"),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn components_get_no_warning() {
        let is = |name: &str| is_component(&UserInfo::authenticated(name, Vec::new()));
        assert!(is("system:serviceaccount:kube-system:x") && is("system:kube-controller-manager"));
        assert!(!is("jane") && !is("system:serviceaccount:ci:deploy"));
    }
}
