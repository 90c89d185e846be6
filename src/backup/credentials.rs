//! The credentials of a bucket, from an AWS credentials file or an environment file. Errors never quote the file.

use std::{collections::BTreeMap, fs, os::unix::fs::PermissionsExt, path::Path};

use host_base::{Error, Result};
use host_config::sources;
use rusty_s3::Credentials;

/// Reads a file that only its owner may read. `what` names its content.
pub(super) fn read_private(file: &Path, what: &str) -> Result<String> {
    let name = file.display();
    let found = fs::metadata(file).map_err(Error::api(format!("read {what} in {name}")))?;
    if found.permissions().mode() & 0o077 != 0 {
        return Err(Error::Refused(format!(
            "other users have access to {what} in {name}: run chmod 600 {name}"
        )));
    }
    sources::read_text(file)
}

pub(super) fn read(file: &Path) -> Result<Credentials> {
    let name = file.display();
    parse(&read_private(file, "the bucket's credentials")?).ok_or_else(|| {
        Error::Refused(format!(
            "{name} has no credentials: write the lines AWS_ACCESS_KEY_ID=… and AWS_SECRET_ACCESS_KEY=… into it"
        ))
    })
}

/// Parses the credentials in `text`. Only settings outside any profile or in the profile `default` are used.
fn parse(text: &str) -> Option<Credentials> {
    let (mut keys, mut is_default) = (BTreeMap::new(), true);
    for line in text.lines().map(str::trim) {
        if line.starts_with('[') {
            is_default = line == "[default]";
        } else if let Some((key, value)) = line.split_once('=').filter(|_| is_default) {
            let key = key.trim_start_matches("export ").trim().to_ascii_lowercase();
            keys.insert(key, value.trim().trim_matches(['"', '\'']));
        }
    }
    let get = |key: &str| keys.get(key).copied().filter(|value| !value.is_empty());
    let (id, secret) = (get("aws_access_key_id")?, get("aws_secret_access_key")?);
    Some(match get("aws_session_token") {
        Some(token) => Credentials::new_with_token(id, secret, token),
        None => Credentials::new(id, secret),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn both_formats_are_read() {
        let check = |text: &str, expect: Option<(&str, &str)>| {
            assert_eq!(parse(text).as_ref().map(|found| (found.key(), found.secret())), expect, "{text}");
        };
        check("AWS_ACCESS_KEY_ID=id\nexport AWS_SECRET_ACCESS_KEY=\"a/b=\"\n", Some(("id", "a/b=")));
        let profile =
            |name: &str| format!("[{name}]\naws_access_key_id = {name}\naws_secret_access_key = s\n");
        check(&(profile("default") + &profile("other")), Some(("default", "s")));
        check(&profile("other"), None);
        check("AWS_ACCESS_KEY_ID=id\n# AWS_SECRET_ACCESS_KEY=s", None);
    }

    #[test]
    fn a_file_that_others_read_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "AWS_ACCESS_KEY_ID=id\r\nAWS_SECRET_ACCESS_KEY=s\r\n").unwrap();
        assert_eq!(read(file.path()).unwrap().secret(), "s");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(file.path()).unwrap_err().to_string().contains("chmod 600"));
    }
}
