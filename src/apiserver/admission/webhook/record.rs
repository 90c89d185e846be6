//! Responses of webhooks during one request. After a conflict a change is planned again: identical calls are answered
//! from here, and a webhook that failed is not called again.

use super::answer::Answer;
use crate::audit::trail::Trail;
use std::collections::HashMap;

use parking_lot::Mutex;

/// ID of a webhook and digest of the request; `None` for a failed call, which counts for all later requests.
type Key = (String, Option<[u8; 32]>);

/// Responses of webhooks, and the way to the audit log.
#[derive(Debug, Default)]
pub(crate) struct Record {
    answers: Mutex<HashMap<Key, Result<Answer, String>>>,
    trail: Trail,
}

impl Record {
    /// The record of a request with this trail.
    pub(crate) fn new(trail: &Trail) -> Self {
        Self { trail: trail.clone(), ..Self::default() }
    }

    pub(super) fn find(&self, webhook: &str, question: [u8; 32]) -> Option<Result<Answer, String>> {
        let answers = self.answers.lock();
        let find = |question| answers.get(&(webhook.to_owned(), question)).cloned();
        find(Some(question)).or_else(|| find(None))
    }

    pub(super) fn keep(&self, webhook: &str, question: [u8; 32], answer: Result<Answer, String>) {
        if let Ok(answer) = &answer {
            let name = webhook.rsplit('/').next().unwrap_or_default();
            let texts = answer.annotations.iter().filter_map(|(key, value)| Some((key, value.as_str()?)));
            texts.for_each(|(key, value)| self.annotate(&format!("{name}/{key}"), value));
        }
        let question = answer.is_ok().then_some(question);
        let mut answers = self.answers.lock();
        answers.insert((webhook.to_owned(), question), answer);
    }

    /// Whether the audit log has events of the request.
    pub(crate) fn is_audited(&self) -> bool {
        self.trail.is_open()
    }

    /// Adds an annotation for the audit log.
    pub(crate) fn annotate(&self, key: &str, value: impl Into<String>) {
        self.trail.annotate(key, value);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn who_is_asked_again() {
        let record = Record::default();
        let answer = Ok(Answer::default());
        record.keep("c/a.b", [1; 32], answer.clone());
        assert_eq!(record.find("c/a.b", [1; 32]), Some(answer));
        assert_eq!(record.find("c/a.b", [2; 32]), None, "another question");
        assert_eq!(record.find("c/other", [1; 32]), None, "another webhook");
        record.keep("c/late", [1; 32], Err("late".into()));
        assert_eq!(record.find("c/late", [2; 32]), Some(Err("late".into())), "it would be late again");
    }
}
