//! Indents JSON as Kubernetes does for `pretty=true`. The text may arrive in pieces that end anywhere.

/// The position in a JSON text.
#[derive(Default)]
pub(super) struct Indenter {
    depth: usize,
    in_string: bool,
    is_escaped: bool,
    /// Whether the previous byte opened an object or array. An empty one stays on its line.
    is_open: bool,
}

impl Indenter {
    /// Returns the next piece of the text, indented.
    pub(super) fn indent(&mut self, piece: &[u8]) -> Vec<u8> {
        let mut out = Vec::with_capacity(2 * piece.len());
        for &byte in piece {
            if self.in_string {
                self.in_string = self.is_escaped || byte != b'"';
                self.is_escaped = !self.is_escaped && byte == b'\\';
                out.push(byte);
            } else if self.depth == 0 || !byte.is_ascii_whitespace() {
                self.outside_string(byte, &mut out);
            }
        }
        out
    }

    fn outside_string(&mut self, byte: u8, out: &mut Vec<u8>) {
        let (opens, closes) = (matches!(byte, b'{' | b'['), matches!(byte, b'}' | b']'));
        self.depth = self.depth.saturating_sub(usize::from(closes));
        if std::mem::replace(&mut self.is_open, opens) != closes {
            self.new_line(out);
        }
        out.push(byte);
        self.depth += usize::from(opens);
        match byte {
            b',' => self.new_line(out),
            b':' => out.push(b' '),
            b'"' => self.in_string = true,
            _ => {}
        }
    }

    fn new_line(&self, out: &mut Vec<u8>) {
        out.push(b'\n');
        out.resize(out.len() + 2 * self.depth, b' ');
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use serde_json::json;

    #[test]
    fn pieces_of_any_size_are_indented_alike() {
        let value = json!({"a": [1, [], {}, [[null]]], "b\\": "{\"x\": [1, 2]} \\\" ü", "c": {"d": true}});
        let expect = format!("{value:#}\n");
        for text in [format!("{value}\n"), expect.clone()] {
            for size in 1..=text.len() {
                let mut indenter = Indenter::default();
                let out: Vec<u8> = text.as_bytes().chunks(size).flat_map(|p| indenter.indent(p)).collect();
                assert_eq!(String::from_utf8_lossy(&out), expect, "pieces of {size}");
            }
        }
    }
}
