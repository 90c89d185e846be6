//! Tests of patterns against Go's results, and of their limits.

use serde_json::{Value, json};

use super::*;

/// Results recorded from Go's `regexp`, one list per line: a pattern and its error, or a pattern, a string
/// and all matches.
#[test]
fn patterns_mean_what_they_mean_in_go() {
    let mut wrong = Vec::new();
    for line in include_str!("testdata/patterns.jsonl").lines() {
        let expect: Value = serde_json::from_str(line).unwrap();
        let (pattern, text) = (expect[0].as_str().unwrap(), expect[1].as_str().unwrap());
        let found = match Pattern::new(pattern) {
            Ok(compiled) => {
                let all: Vec<_> = compiled.find(text).collect();
                if compiled.is_match(text) == all.is_empty() {
                    wrong.push(format!("{line}\n  is_match differs"));
                }
                json!([compiled.as_str(), text, all])
            }
            Err(why) => json!([pattern, why]),
        };
        if found != expect {
            wrong.push(format!("{line}\n  found {found}"));
        }
    }
    assert!(wrong.is_empty(), "{}", wrong.join("\n"));
}

fn nested(open: &str, close: &str, depth: usize) -> String {
    format!("{}a{}", open.repeat(depth), close.repeat(depth))
}

#[test]
fn long_and_deep_patterns_compile() {
    for pattern in [
        format!("{}a", r"\Q\E".repeat(16_000)),
        format!("{}|a", "{".repeat(60_000)),
        format!("[{}a]", "[:".repeat(2_000)),
        nested("(", ")", 999),
        nested("(b|c?", ")*", 499),
        nested("(b|c?", ")*", MAX_INLINE_DEPTH / 2),
        nested("(b|c?", ")", MAX_INLINE_DEPTH - 1),
        format!("a{}", "*(?i)".repeat(999)),
        format!("^({}a)$", (0..3_000).map(|n| format!("zone-{n}|")).collect::<String>()),
    ] {
        assert!(Pattern::new(&pattern).unwrap().is_match("a"), "{pattern:.40}");
    }
}

#[test]
fn patterns_beyond_the_limits_are_refused_before_they_are_compiled() {
    let (deep, large) = ("expression nests too deeply", "expression too large");
    for (pattern, expect) in [
        (nested("(", ")", 1000), deep),
        (nested("(?:", ")*", 10_000), deep),
        ("(".repeat(30_000), deep),
        (format!("a{}", "*(?i)".repeat(1000)), deep),
        (r"\Q\E".repeat(700_000), large),
        ("a{1000}".repeat(4_000), large),
        (r"\pL".repeat(10_000), large),
        (r"\pL{1000}\pL{1000}".to_owned(), large),
        (format!("(?i){}", r"[\x00-\x{10ffff}]".repeat(1000)), large),
        (format!("[{}]", ('一'..).step_by(2).take(15_000).collect::<String>()), large),
        (nested("(", "){1000}(?:){0}", 100), "invalid repeat count"),
    ] {
        let error = Pattern::new_charged(&pattern, |_| Err("compiled".into())).unwrap_err();
        assert!(error.starts_with(&format!("error parsing regexp: {expect}")), "{pattern:.40}: {error}");
        assert!(error.len() < 400, "{error}");
    }
}

/// The regex crate's size limit is twice the weight, so that an underestimated part still compiles.
#[test]
fn weights_cover_the_compiled_size() {
    let parts = r"a é . (?s:.) \w \W [^a] [^é] [à-\x{10fffe}] (?i:k) (?i:[a-z]) (?i:[à-ӿ]) (a|bc|) a* \b \pL \PL \pC \p{Ll}
                  (?i:\p{Lu}) [\pL\pN\pZ] [^\p{Lu}\p{Mn}\p{Po}\p{Ps}\p{Sm}\p{Cn}]";
    for part in parts.split_whitespace() {
        let count = if part.contains(['p', 'P']) { 10 } else { 500 };
        let pattern = format!("^(?:{part}){{0,{count}}}");
        let translated = syntax::translate(&pattern).unwrap();
        let built = RegexBuilder::new(&translated.text).size_limit(translated.weight * 3 / 2).build();
        assert!(built.is_ok(), "{part}");
        assert!(Pattern::is_well_formed(&format!("^{part}{{1,1000}}$")) || part == "a*", "{part}");
    }
}

/// A pattern with a weight of 50 MiB that compiles quickly, because its class is small.
fn heavy(number: usize) -> String {
    format!(r"^{number}\p{{Zl}}{{1000}}")
}

#[test]
fn the_patterns_of_an_object_share_a_limit() {
    for _ in 0..2 {
        let found = with_shared_limit(|| [0, 1, 0, 2, 1].map(|number| Pattern::new(&heavy(number))));
        assert_eq!(found.each_ref().map(Result::is_ok), [true, true, true, false, true]);
        let error = found[3].as_ref().unwrap_err();
        assert!(error.contains("expression too large (all patterns of an object"), "{error}");
    }
    assert!(Pattern::new(&heavy(2)).is_ok());
}

#[test]
fn patterns_are_shared_while_held_and_then_forgotten() {
    let held = Pattern::new(&heavy(10)).unwrap();
    Pattern::new(&heavy(11)).unwrap();
    Pattern::new(&heavy(12)).unwrap();
    assert!(Arc::ptr_eq(&held.0, &Pattern::new(&heavy(10)).unwrap().0));
    assert!(!CACHE.lock().by_text.contains_key(heavy(11).as_str()));
}
