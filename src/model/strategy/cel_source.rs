//! Works on the source text of CEL expressions: finds the variables and fields they use, and rewrites the
//! typed literals of mutations into a form that the interpreter supports.

use api::cel::names::unescaped;

/// A token of an expression. Whitespace and comments are skipped.
#[derive(Clone, Copy, Debug, PartialEq)]
struct Token<'a> {
    kind: TokenKind,
    text: &'a str,
    /// Offset in the expression, bytes.
    at: usize,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum TokenKind {
    Name,
    /// A string literal, bytes, or a number.
    Literal,
    Symbol,
}

fn tokens(source: &str) -> Vec<Token<'_>> {
    let (mut found, mut at) = (Vec::new(), 0);
    while let Some(first) = source[at..].chars().next() {
        let rest = &source[at..];
        let is_word = |c: char| c.is_ascii_alphanumeric() || c == '_';
        let word = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
        let prefix = matches!(rest[..word].to_ascii_lowercase().as_str(), "" | "r" | "b" | "rb" | "br");
        let (kind, length) = match first {
            c if c.is_whitespace() => (None, c.len_utf8()),
            '/' if rest.starts_with("//") => (None, rest.find('\n').unwrap_or(rest.len())),
            _ if prefix && rest[word..].starts_with(['"', '\'']) => {
                let raw = rest[..word].contains(['r', 'R']);
                (Some(TokenKind::Literal), word + string_length(&rest[word..], raw))
            }
            '`' => (Some(TokenKind::Name), rest[1..].find('`').map_or(rest.len(), |end| end + 2)),
            '0'..='9' => (Some(TokenKind::Literal), word),
            _ if word > 0 => (Some(TokenKind::Name), word),
            c => (Some(TokenKind::Symbol), c.len_utf8()),
        };
        found.extend(kind.map(|kind| Token { kind, text: &rest[..length], at }));
        at += length;
    }
    found
}

/// Length of the string literal at the beginning of a text.
fn string_length(text: &str, raw: bool) -> usize {
    let quote = &text[..1];
    let quote = if text.starts_with(&quote.repeat(3)) { &text[..3] } else { quote };
    let mut at = quote.len();
    while let Some(next) = text[at..].chars().next() {
        if text[at..].starts_with(quote) {
            return at + quote.len();
        }
        at += next.len_utf8();
        if next == '\\' && !raw {
            at += text[at..].chars().next().map_or(0, char::len_utf8);
        }
    }
    text.len()
}

/// Whether the token at `i` is a top-level identifier rather than a field selection.
fn is_root(tokens: &[Token<'_>], i: usize) -> bool {
    tokens[i].kind == TokenKind::Name && (i == 0 || tokens[i - 1].text != ".")
}

/// The composited variables that an expression uses, as in `variables.NAME`, with their offsets.
pub fn variables(source: &str) -> Vec<(&str, usize)> {
    let tokens = tokens(source);
    let used = |i: usize| {
        let dot = tokens.get(i + 1).filter(|dot| dot.text == ".")?;
        let optional = usize::from(tokens.get(i + 2)?.text == "?");
        let name = tokens.get(i + 2 + optional).filter(|name| name.kind == TokenKind::Name)?;
        Some((name.text, dot.at))
    };
    let roots = (0..tokens.len()).filter(|i| tokens[*i].text == "variables" && is_root(&tokens, *i));
    roots.filter_map(used).collect()
}

/// One step of an access path.
#[derive(Clone, Debug, PartialEq)]
pub enum Step {
    /// A field selection, with the offset of the operator.
    Field(String, usize),
    /// An index into a list or a map.
    Item,
}

/// The access paths (fields and indices) in an expression that start at one of the variables `roots`.
pub fn paths(source: &str, roots: &[&str]) -> Vec<Vec<Step>> {
    let tokens = tokens(source);
    let is = |i: usize, text: &str| tokens.get(i).is_some_and(|token| token.text == text);
    let path = |root: usize| {
        let (mut steps, mut i) = (Vec::new(), root + 1);
        loop {
            let name = i + 1 + usize::from(is(i + 1, "?"));
            if is(i, ".") && tokens.get(name).is_some_and(|t| t.kind == TokenKind::Name) && !is(name + 1, "(")
            {
                steps.push(Step::Field(unescaped(tokens[name].text.trim_matches('`')), tokens[i].at));
                i = name + 1;
            } else if is(i, "[") {
                let mut depth = 0;
                let closes = |token: &Token<'_>| {
                    depth += i32::from(token.text == "[") - i32::from(token.text == "]");
                    depth == 0
                };
                steps.push(Step::Item);
                match tokens[i..].iter().position(closes) {
                    Some(length) => i += length + 1,
                    None => return steps,
                }
            } else {
                return steps;
            }
        }
    };
    let is_one = |i: &usize| roots.contains(&tokens[*i].text) && is_root(&tokens, *i);
    (0..tokens.len()).filter(is_one).map(path).collect()
}

/// The context of an unclosed bracket.
#[derive(Clone, Copy, PartialEq)]
enum Bracket {
    /// `Object{…}` or `JSONPatch{…}`, before the name of a field.
    Fields,
    /// `Object{…}` or `JSONPatch{…}`, in the value of a field.
    Value,
    /// The argument of `jsonpatch.escapeKey`.
    Key,
    Other,
}

/// Rewrites the typed literals of mutations as maps, and `jsonpatch.escapeKey` as `replace` calls. Values are
/// wrapped in `dyn()`, because all values of a map must have one type.
pub fn rewrite_literals(source: &str) -> String {
    let tokens = tokens(source);
    let (mut text, mut open, mut copied, mut i) = (String::new(), Vec::new(), 0, 0);
    let is = |i: usize, text: &str| tokens.get(i).is_some_and(|token| token.text == text);
    while let Some(token) = tokens.get(i) {
        let mut replace = |with: &str, last: usize| {
            text.push_str(&source[copied..token.at]);
            text.push_str(with);
            copied = tokens[last].at + tokens[last].text.len();
        };
        // An optional field has a question mark before its name.
        let before = i.checked_sub(if i > 0 && is(i - 1, "?") { 2 } else { 1 });
        let begins = before.is_some_and(|before| is(before, "{") || is(before, ","));
        match token.text {
            "Object" | "JSONPatch" if is_root(&tokens, i) => {
                let mut end = i + 1;
                while is(end, ".") && tokens.get(end + 1).is_some_and(|name| name.kind == TokenKind::Name) {
                    end += 2;
                }
                if is(end, "{") {
                    replace("{", end);
                    open.push(Bracket::Fields);
                    i = end;
                }
            }
            "jsonpatch"
                if is_root(&tokens, i) && is(i + 1, ".") && is(i + 2, "escapeKey") && is(i + 3, "(") =>
            {
                replace("(", i + 3);
                open.push(Bracket::Key);
                i += 3;
            }
            "{" | "(" | "[" => open.push(Bracket::Other),
            "}" | ")" | "]" => match open.pop() {
                Some(Bracket::Key) => replace(").replace('~', '~0').replace('/', '~1')", i),
                Some(Bracket::Value) => replace(")}", i),
                _ => {}
            },
            "," if open.last() == Some(&Bracket::Value) => {
                replace("),", i);
                open.pop();
                open.push(Bracket::Fields);
            }
            name if token.kind == TokenKind::Name
                && begins
                && open.last() == Some(&Bracket::Fields)
                && is(i + 1, ":") =>
            {
                replace(&format!("{:?}: dyn(", unescaped(name.trim_matches('`'))), i + 1);
                open.pop();
                open.push(Bracket::Value);
                i += 1;
            }
            _ => {}
        }
        i += 1;
    }
    text + &source[copied..]
}

/// Formats an error at an offset of an expression, as CEL's compiler does.
pub fn format_error(source: &str, at: usize, why: &str) -> String {
    let before = &source[..at];
    let start = before.rfind('\n').map_or(0, |end| end + 1);
    let (row, column) = (before.matches('\n').count() + 1, before[start..].chars().count());
    let line = source[start..].lines().next().unwrap_or_default();
    format!("ERROR: <input>:{row}:{}: {why}\n | {line}\n | {}^", column + 1, ".".repeat(column))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn uses() {
        let check =
            |source: &str, expect: &[(&str, usize)]| assert_eq!(variables(source), expect, "{source}");
        check("variables.a > 1 && variables . b", &[("a", 9), ("b", 29)]);
        check("object.variables.a == 'variables.b' // variables.c", &[]);
        check(r#"r'\' + variables.a + """ " variables.b""" + variables.?c"#, &[("a", 16), ("c", 53)]);
        check(r"'\'variables.a' + 'é' + variables.b", &[("b", 34)]);
        check("variables", &[]);
        check("'open variables.a", &[]);
    }

    #[test]
    fn literals() {
        let check = |source: &str, expect: &str| assert_eq!(rewrite_literals(source), expect, "{source}");
        check("object.spec.replicas > 1", "object.spec.replicas > 1");
        check("Object{spec: Object.spec{replicas: 1}}", r#"{"spec": dyn( {"replicas": dyn( 1)})}"#);
        check("Object{data: {'a': 'b'},}", r#"{"data": dyn( {'a': 'b'}),}"#);
        check(
            "Object{metadata: Object.metadata{?labels: a ? b : c, `x-y`: {a: b}, __namespace__: 'Object{a: 1}'}}",
            r#"{"metadata": dyn( {?"labels": dyn( a ? b : c), "x-y": dyn( {a: b}), "namespace": dyn( 'Object{a: 1}')})}"#,
        );
        check(
            "[JSONPatch{op: 'add', path: '/a/' + jsonpatch.escapeKey(f(x)), value: 1}]",
            "[{\"op\": dyn( 'add'), \"path\": dyn( '/a/' + (f(x)).replace('~', '~0').replace('/', '~1')), \"value\": dyn( 1)}]",
        );
        check("Object{", "{");
        check("})]", "})]");
    }
}
