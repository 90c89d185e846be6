//! The credentials of a bucket, from an AWS credentials file or an environment file. Errors never quote a value.

use std::{fs, os::unix::fs::PermissionsExt, path::Path};

use configparser::ini::{Ini, IniDefault};
use host_base::{Error, Result, os::files::read_text, printable};
use rusty_s3::Credentials;

/// The profile that is used. The lines of an environment file belong to it too.
const PROFILE: &str = "default";

/// Reads a file that only its owner may read. `what` names its content.
pub(super) fn read_private(file: &Path, what: &str) -> Result<String> {
    let name = file.display();
    let found = fs::metadata(file).map_err(Error::api(format!("read {what} in {name}")))?;
    if found.permissions().mode() & 0o077 != 0 {
        return Err(Error::Refused(format!(
            "other users have access to {what} in {name}: run chmod 600 {name}"
        )));
    }
    read_text(file)
}

pub(super) fn read(file: &Path) -> Result<Credentials> {
    parse(&read_private(file, "the bucket's credentials")?)
        .map_err(|why| Error::Refused(format!("{} has no credentials: {why}", file.display())))
}

/// The credentials in a file, as a file without its other profiles.
pub(super) fn normalized(file: &Path) -> Result<String> {
    Ok(text(&read(file)?))
}

fn text(credentials: &Credentials) -> String {
    let values = [Some(credentials.key()), Some(credentials.secret()), credentials.token()];
    let line = |(name, value): (&str, Option<&str>)| {
        let value = value?;
        // A value with both kinds of quotes has had none around it.
        let quote = ["\"", "'"].into_iter().find(|quote| !value.contains(quote)).unwrap_or_default();
        Some(format!("AWS_{name}={quote}{value}{quote}\n"))
    };
    ["ACCESS_KEY_ID", "SECRET_ACCESS_KEY", "SESSION_TOKEN"].into_iter().zip(values).filter_map(line).collect()
}

fn parse(text: &str) -> std::result::Result<Credentials, String> {
    let mut syntax = IniDefault::default();
    syntax.delimiters = vec!['='];
    // A password may contain these characters: see `unquoted`.
    syntax.inline_comment_symbols = Some(Vec::new());
    let profiles = Ini::new_from_defaults(syntax).read(text.replace('\r', "\n"))?;
    let Some(settings) = profiles.get(PROFILE) else {
        let Some(name) = profiles.keys().min() else { return Err(missing("AWS_ACCESS_KEY_ID")) };
        return Err(format!("only the profile [{PROFILE}] is read: rename [{}] to that", printable(name)));
    };
    let get = |name: &str| {
        let key = name.to_ascii_lowercase();
        let value = settings.get(&key).or_else(|| settings.get(&format!("export {key}")));
        let value = value.and_then(Option::as_deref).map(unquoted);
        value.filter(|value| !value.is_empty()).ok_or_else(|| missing(name))
    };
    let id = get("AWS_ACCESS_KEY_ID")?;
    let secret = get("AWS_SECRET_ACCESS_KEY")?;
    Ok(match get("AWS_SESSION_TOKEN") {
        Ok(token) => Credentials::new_with_token(id, secret, token),
        Err(_) => Credentials::new(id, secret),
    })
}

fn missing(name: &str) -> String {
    format!("write the line {name}=… into it")
}

/// A value without its quotes, and without a comment after white space. Nothing in it is expanded.
fn unquoted(value: &str) -> &str {
    let quoted = ['"', '\''].into_iter().find_map(|quote| value.strip_prefix(quote)?.split_once(quote));
    if let Some((inner, _)) = quoted {
        return inner;
    }
    if value.starts_with("# ") {
        return "";
    }
    let comment = [" #", "\t#", " ;", "\t;"].into_iter().filter_map(|start| value.find(start)).min();
    value[..comment.unwrap_or(value.len())].trim_end()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn files_are_read_as_people_write_them() {
        let secret =
            |line: &str| parse(&format!("AWS_ACCESS_KEY_ID=id\n{line}")).unwrap().secret().to_owned();
        for (value, expect) in [
            ("a/b=", "a/b="),
            ("\"a #b\" # for backups", "a #b"),
            ("'a\"b'", "a\"b"),
            ("a#b;c:$HOME\\n[d]", "a#b;c:$HOME\\n[d]"),
            ("#a", "#a"),
            ("a b\t# for backups", "a b"),
            (" a ; for backups", "a"),
        ] {
            assert_eq!(secret(&format!("AWS_SECRET_ACCESS_KEY={value}")), expect);
            assert_eq!(parse(&text(&Credentials::new("id", expect))).unwrap().secret(), expect);
            assert_eq!(secret(&format!("set -a\n  export AWS_SECRET_ACCESS_KEY ={value}\n")), expect);
        }
        let profile =
            |name: &str| format!("[{name}] # x\raws_access_key_id = {name}\raws_secret_access_key = s\r");
        assert_eq!(parse(&(profile("default") + &profile("other"))).unwrap().key(), "default");
        assert_eq!(parse(&(profile("default") + "aws_session_token=t")).unwrap().token(), Some("t"));
        assert_eq!(parse(&(profile("default") + "aws_session_token= # none")).unwrap().token(), None);
        for (text, expect) in [
            (&*profile("shop"), "rename [shop] to that"),
            ("AWS_ACCESS_KEY_ID=id\n# AWS_SECRET_ACCESS_KEY=s", "the line AWS_SECRET_ACCESS_KEY="),
            ("", "the line AWS_ACCESS_KEY_ID="),
            ("[default\n", "line 1"),
        ] {
            let why = parse(text).unwrap_err();
            assert!(why.contains(expect), "{text}: {why}");
        }
    }

    #[test]
    fn a_file_that_others_read_is_refused() {
        let file = tempfile::NamedTempFile::new().unwrap();
        fs::write(&file, "\u{feff}AWS_ACCESS_KEY_ID=id\r\nAWS_SECRET_ACCESS_KEY=s\r\n").unwrap();
        assert_eq!(read(file.path()).unwrap().secret(), "s");
        fs::set_permissions(&file, fs::Permissions::from_mode(0o644)).unwrap();
        assert!(read(file.path()).unwrap_err().to_string().contains("chmod 600"));
    }
}
