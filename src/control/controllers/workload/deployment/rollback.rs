//! Rollbacks that a client requests with an annotation. `kubectl rollout undo` edits the template instead.

use k8s_openapi::api::apps::v1::{Deployment, ReplicaSet};

use super::{Pass, annotations};
use crate::{
    common::pods,
    framework::controller::{Severity, event, update},
};

const NOT_FOUND: &str = "DeploymentRollbackRevisionNotFound";

impl Pass<'_> {
    /// Restores the template and annotations of a revision, and removes the request. Revision 0 is the previous one.
    pub(super) fn roll_back(&mut self, revision: i64) {
        let mut changed = self.deployment.clone();
        annotations::remove_rollback(&mut changed.metadata);
        let name = changed.metadata.name.clone().unwrap_or_default();
        let number = |set: &ReplicaSet| annotations::revision(&set.metadata);
        let is_current = self.new.as_ref().is_some_and(|new| revision > 0 && number(new) == revision);
        let (severity, reason, text) = match self.old_revision(revision) {
            _ if is_current => (
                Severity::Warning,
                "DeploymentRollbackTemplateUnchanged",
                format!("The rollback revision contains the same template as current deployment {name:?}"),
            ),
            Some(set) => {
                restore(&mut changed, set);
                let text = format!("Rolled back deployment {name:?} to revision {}", number(set));
                (Severity::Normal, "DeploymentRollback", text)
            }
            None if revision == 0 => (Severity::Warning, NOT_FOUND, "Unable to find last revision.".into()),
            None => (Severity::Warning, NOT_FOUND, "Unable to find the revision to rollback to.".into()),
        };
        self.plan.act(update(&changed, ""));
        self.plan.act(event(&changed, severity, reason, text));
    }

    fn old_revision(&self, revision: i64) -> Option<&ReplicaSet> {
        let number = |set: &&ReplicaSet| annotations::revision(&set.metadata);
        let numbered = self.old.iter().filter(|set| number(set) > 0);
        numbered.filter(|set| revision == 0 || number(set) == revision).max_by_key(number)
    }
}

fn restore(deployment: &mut Deployment, set: &ReplicaSet) {
    let Some(mut template) = set.spec.as_ref().and_then(|spec| spec.template.clone()) else { return };
    if let Some(labels) = template.metadata.as_mut().and_then(|meta| meta.labels.as_mut()) {
        labels.remove(pods::HASH_LABEL);
    }
    deployment.spec.get_or_insert_default().template = template;
    annotations::restore(&mut deployment.metadata, &set.metadata);
}
