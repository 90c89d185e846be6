//! Caches the webhook responses of one request. When a write is retried after a conflict, identical calls are
//! served from this cache, and a webhook that failed is not called again.

use super::answer::Answer;
use crate::{audit::context::AuditContext, store::Extra};
use std::collections::HashMap;

use parking_lot::Mutex;
use tokio::time::Instant;

/// The place of a call in admission.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(super) enum Stage {
    Mutation,
    Reinvocation,
    Validation,
}

/// The webhook's ID, the stage, and the digest of the call's request. `None` marks a failed call and matches any
/// later request.
type Key = (String, Stage, Option<[u8; 32]>);

/// The webhook responses and the audit record of one request.
#[derive(Debug, Default)]
pub(crate) struct Record {
    answers: Mutex<HashMap<Key, Result<Answer, String>>>,
    audit: AuditContext,
    /// The end of the current phase, if the request is a heartbeat.
    pub(crate) deadline: Mutex<Option<Instant>>,
    /// The conditions that the validating phase adds to the write's transaction.
    pub(crate) conditions: Mutex<Extra>,
}

impl Record {
    /// An empty record that writes audit annotations to `audit`.
    pub(crate) fn new(audit: &AuditContext) -> Self {
        Self { audit: audit.clone(), ..Self::default() }
    }

    pub(super) fn find(
        &self,
        webhook: &str,
        stage: Stage,
        question: [u8; 32],
    ) -> Option<Result<Answer, String>> {
        let answers = self.answers.lock();
        let find = |question| answers.get(&(webhook.to_owned(), stage, question)).cloned();
        find(Some(question)).or_else(|| find(None))
    }

    pub(super) fn insert(
        &self,
        webhook: &str,
        stage: Stage,
        question: [u8; 32],
        answer: Result<Answer, String>,
    ) {
        if let Ok(answer) = &answer {
            let name = webhook.rsplit('/').next().unwrap_or_default();
            answer.annotations.iter().for_each(|(key, value)| self.annotate(&format!("{name}/{key}"), value));
        }
        let question = answer.is_ok().then_some(question);
        let mut answers = self.answers.lock();
        answers.insert((webhook.to_owned(), stage, question), answer);
    }

    /// Whether the request is being audited.
    pub(crate) fn is_audited(&self) -> bool {
        self.audit.is_open()
    }

    /// Adds an annotation for the audit log.
    pub(crate) fn annotate(&self, key: &str, value: impl Into<String>) {
        self.audit.annotate(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn identical_and_failed_calls_are_not_repeated() {
        let record = Record::default();
        let answer = Ok(Answer::default());
        record.insert("c/a.b", Stage::Mutation, [1; 32], answer.clone());
        assert_eq!(record.find("c/a.b", Stage::Mutation, [1; 32]), Some(answer));
        assert_eq!(record.find("c/a.b", Stage::Mutation, [2; 32]), None, "another question");
        assert_eq!(record.find("c/other", Stage::Mutation, [1; 32]), None, "another webhook");
        assert_eq!(record.find("c/a.b", Stage::Reinvocation, [1; 32]), None, "another stage");
        record.insert("c/late", Stage::Mutation, [1; 32], Err("late".into()));
        assert_eq!(
            record.find("c/late", Stage::Mutation, [2; 32]),
            Some(Err("late".into())),
            "it would be late again"
        );
    }
}
