//! What a client should know although its request is fine: one `Warning` header each, whoever on the request's way has
//! noticed it. A patch that is applied again after a lost race warns once.

use http::{HeaderMap, HeaderValue};

use parking_lot::Mutex;

/// Characters of all warnings from which on they are truncated, as in Kubernetes: clients and proxies limit headers.
const MOST: usize = 4096;
/// Number of warnings, at most: Python's and Rust's HTTP clients refuse a response with more than 100 headers.
pub(crate) const MOST_HEADERS: usize = 80;
/// Characters of a truncated warning.
const TRUNCATED: usize = 256;

/// The warnings as they are if they fit; otherwise the beginnings of the first ones.
fn fitting(mut texts: Vec<String>) -> Vec<String> {
    if texts.iter().map(|text| text.chars().count()).sum::<usize>() > MOST {
        let mut written = 0;
        texts.retain_mut(|text| {
            let fits = written < MOST;
            *text = text.chars().take(TRUNCATED).collect();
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
    /// Adds a warning, unless it is there already.
    pub(crate) fn add(&self, text: String) {
        let mut texts = self.0.lock();
        if texts.len() < MOST_HEADERS && !texts.contains(&text) {
            texts.push(text);
        }
    }

    /// Moves the warnings into an answer's headers.
    pub(crate) fn send(&self, headers: &mut HeaderMap) {
        let texts = std::mem::take(&mut *self.0.lock());
        for text in fitting(texts) {
            let quoted = text.replace('\\', "\\\\").replace('"', "\\\"");
            if let Ok(value) = HeaderValue::from_str(&format!("299 - \"{quoted}\"")) {
                headers.append("warning", value);
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn too_much_is_truncated() {
        let check = |count: usize, length: usize, expect: (usize, usize)| {
            assert_eq!(fitting(vec!["ä".repeat(length); count]), vec!["ä".repeat(expect.1); expect.0]);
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
