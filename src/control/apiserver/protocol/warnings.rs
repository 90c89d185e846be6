//! Collects the warnings of a request and sends each as a `Warning` header. Duplicates are dropped, so a
//! patch that is retried after a conflict warns only once.

use http::{HeaderMap, HeaderValue};
use parking_lot::Mutex;
use strategy::MAX_WARNINGS;

/// Total number of characters above which warnings are truncated, as in Kubernetes: clients and proxies limit
/// header sizes.
const MAX_TOTAL_CHARS: usize = 4096;
/// Length of a truncated warning, in characters.
const TRUNCATED_CHARS: usize = 256;

/// Returns the warnings unchanged if they fit. Otherwise truncates each and drops those beyond the total
/// limit.
fn truncate_to_limit(mut texts: Vec<String>) -> Vec<String> {
    if texts.iter().map(|text| text.chars().count()).sum::<usize>() > MAX_TOTAL_CHARS {
        let mut written = 0;
        texts.retain_mut(|text| {
            let fits = written < MAX_TOTAL_CHARS;
            *text = text.chars().take(TRUNCATED_CHARS).collect();
            written += text.chars().count();
            fits
        });
    }
    texts
}

/// The warnings of one request.
#[derive(Debug, Default)]
pub(crate) struct Warnings(Mutex<Vec<String>>);

impl Warnings {
    /// Adds a warning, unless it is a duplicate or the limit is reached.
    pub(crate) fn add(&self, text: String) {
        let mut texts = self.0.lock();
        if texts.len() < MAX_WARNINGS && !texts.contains(&text) {
            texts.push(text);
        }
    }

    /// Moves the warnings into the response headers.
    pub(crate) fn send(&self, headers: &mut HeaderMap) {
        let texts = std::mem::take(&mut *self.0.lock());
        for text in truncate_to_limit(texts) {
            let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
            if let Ok(value) = HeaderValue::try_from(format!("299 - \"{quoted}\"").into_bytes()) {
                headers.append("warning", value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn warnings_above_the_size_limit_are_truncated() {
        let check = |count: usize, length: usize, expect: (usize, usize)| {
            assert_eq!(
                truncate_to_limit(vec!["ä".repeat(length); count]),
                vec!["ä".repeat(expect.1); expect.0]
            );
        };
        check(2, 2048, (2, 2048));
        check(2, 2049, (2, 256));
        check(100, 1000, (16, 256));
        check(1000, 10, (410, 10));
    }

    #[test]
    fn each_text_is_sent_once() {
        let warnings = Warnings::default();
        ["a \"b\"", "c", "a \"b\""].into_iter().for_each(|text| warnings.add(text.to_owned()));
        let mut headers = HeaderMap::new();
        warnings.send(&mut headers);
        let sent: Vec<_> = headers.get_all("warning").iter().collect();
        assert_eq!(sent, [r#"299 - "a \"b\"""#, r#"299 - "c""#]);
    }
}
