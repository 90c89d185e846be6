//! The syntax of image references: `[HOST[:PORT]/]PATH[:TAG][@DIGEST]`.

use std::sync::LazyLock;

use regex::Regex;

static SYNTAX: LazyLock<Option<Regex>> = LazyLock::new(|| {
    let label = "[a-zA-Z0-9](?:[a-zA-Z0-9-]*[a-zA-Z0-9])?";
    let host = format!(r"(?:{label}(?:\.{label})*|\[[0-9a-fA-F:]+\])(?::[0-9]+)?");
    let part = "[a-z0-9]+(?:(?:[._]|__|-+)[a-z0-9]+)*";
    let (tag, digest) = ("[a-zA-Z0-9_][a-zA-Z0-9_.-]{0,127}", "[a-zA-Z][a-zA-Z0-9+._-]*:[0-9a-fA-F]{32,}");
    Regex::new(&format!("^(?:{host}/)?{part}(?:/{part})*(?::{tag})?(?:@{digest})?$")).ok()
});

/// Adds `:latest` to a reference without tag or digest.
///
/// # Errors
/// The message of `InvalidImageName`.
pub(super) fn normalized(image: &str) -> Result<String, String> {
    if SYNTAX.as_ref().is_some_and(|syntax| !syntax.is_match(image)) {
        let path = image.split_once('/').map_or(image, |(_, path)| path);
        let path = path.split([':', '@']).next().unwrap_or(path);
        let has_capitals = path.contains(|letter: char| letter.is_ascii_uppercase());
        let why = if has_capitals {
            format!(": repository name ({path}) must be lowercase")
        } else {
            String::new()
        };
        return Err(format!(
            "Failed to apply default image tag {image:?}: couldn't parse image name {image:?}: \
             invalid reference format{why}"
        ));
    }
    let last = image.rsplit('/').next().unwrap_or(image);
    Ok(if last.contains(':') { image.to_owned() } else { format!("{image}:latest") })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn references() {
        let digest = format!("sha256:{}", "0".repeat(64));
        for valid in
            ["web:1", "Reg.test:5000/a/b__c--d.e:V_1.0", "[::1]:5/web:1", &format!("web@{digest}"), &digest]
        {
            assert_eq!(normalized(valid).as_deref(), Ok(valid));
        }
        assert_eq!(normalized("host:5000/web").as_deref(), Ok("host:5000/web:latest"));
        for (image, end) in [
            ("demo.local/Web:1", "format: repository name (Web) must be lowercase"),
            ("demo.local/web:1:2", "invalid reference format"),
            ("demo.local/web@sha256:abc", "invalid reference format"),
            ("https://demo.local/web", "invalid reference format"),
        ] {
            assert!(normalized(image).unwrap_err().ends_with(end), "{image}");
        }
    }
}
