//! A unified diff of two JSON values, for the error about a forbidden change of an object. It follows their
//! structure, so it takes linear time and ignores values that are equal in Kubernetes.

use crate::values::same;
use serde_json::Value;
use std::collections::BTreeSet;

/// The number of unchanged lines around a change.
const CONTEXT: usize = 3;
/// The maximum number of lines in a diff.
const MAX_LINES: usize = 200;

/// A line with its mark: a space, `-` or `+`.
type Line = (char, String);

/// The changes from `old` to `new`, in hunks that start with `@@`.
pub(crate) fn unified(old: &Value, new: &Value) -> String {
    let mut lines = Vec::new();
    compare(Some(old), Some(new), "", "", 0, &mut lines);
    let near = |i: usize| lines[i.saturating_sub(CONTEXT)..lines.len().min(i + CONTEXT + 1)].iter();
    let shown: Vec<usize> = (0..lines.len()).filter(|i| near(*i).any(|(mark, _)| *mark != ' ')).collect();
    let mut text = String::new();
    for hunk in shown[..shown.len().min(MAX_LINES)].chunk_by(|a, b| a + 1 == *b) {
        let (before, own) = (&lines[..hunk[0]], &lines[hunk[0]..][..hunk.len()]);
        let range = |skipped: char| {
            let count = |lines: &[Line]| lines.iter().filter(|(mark, _)| *mark != skipped).count();
            format!("{},{}", count(before) + 1, count(own))
        };
        text.push_str(&format!("@@ -{} +{} @@\n", range('+'), range('-')));
        text.extend(own.iter().map(|(mark, line)| format!("{mark}{line}\n")));
    }
    text
}

/// Adds the lines of one field or item. `label` is the text before its value, and `comma` that after it.
fn compare(
    old: Option<&Value>,
    new: Option<&Value>,
    label: &str,
    comma: &str,
    depth: usize,
    lines: &mut Vec<Line>,
) {
    let (brackets, parts): (_, Vec<(String, _, _)>) = match (old, new) {
        _ if same(old, new) => return print(' ', new, label, comma, depth, lines),
        (Some(Value::Object(old)), Some(Value::Object(new))) => {
            let keys: BTreeSet<&String> = old.keys().chain(new.keys()).collect();
            (
                ['{', '}'],
                keys.into_iter().map(|key| (format!("{key:?}: "), old.get(key), new.get(key))).collect(),
            )
        }
        (Some(Value::Array(old)), Some(Value::Array(new))) => (
            ['[', ']'],
            (0..old.len().max(new.len())).map(|i| (String::new(), old.get(i), new.get(i))).collect(),
        ),
        _ => {
            print('-', old, label, comma, depth, lines);
            return print('+', new, label, comma, depth, lines);
        }
    };
    lines.push((' ', format!("{:depth$}{label}{}", "", brackets[0])));
    for (i, (label, old, new)) in parts.iter().enumerate() {
        compare(*old, *new, label, if i + 1 < parts.len() { "," } else { "" }, depth + 1, lines);
    }
    lines.push((' ', format!("{:depth$}{}{comma}", "", brackets[1])));
}

fn print(mark: char, value: Option<&Value>, label: &str, comma: &str, depth: usize, lines: &mut Vec<Line>) {
    let Some(value) = value else { return };
    for line in format!("{label}{value:#}{comma}").lines() {
        let text = line.trim_start();
        let indent = depth + (line.len() - text.len()) / 2;
        lines.push((mark, format!("{:indent$}{text}", "")));
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn changes_are_shown_with_their_context() {
        let old = json!({"a": 1, "b": 2, "c": 3, "d": 4, "e": [{"x": 1}], "f": 6});
        let new = json!({"a": 1, "b": 2, "c": 3, "d": 4, "e": [{"x": 2}, {"y": 3}], "f": 6});
        let expect = r#"@@ -5,8 +5,11 @@
  "d": 4,
  "e": [
   {
-   "x": 1
+   "x": 2
   },
+  {
+   "y": 3
+  }
  ],
  "f": 6
 }
"#;
        assert_eq!(unified(&old, &new), expect);
        assert_eq!(unified(&old, &old), "");
    }
}
