//! Static tokens from the CSV file of `--token-auth-file`.

use std::{collections::HashMap, path::Path, sync::Arc};

use sha2::{Digest, Sha256};

use super::Error;
use crate::user::UserInfo;

/// Users by the SHA-256 digest of their token, so that timing reveals nothing about the tokens.
pub(super) struct TokenFile(HashMap<[u8; 32], Arc<UserInfo>>);

impl TokenFile {
    pub(super) fn read(path: &Path) -> Result<Self, Error> {
        let bytes = serve::pem::read(path, "token file")?;
        Self::parse(&String::from_utf8_lossy(&bytes))
            .map_err(|line| Error::TokenFile { path: path.display().to_string(), line })
    }

    /// The error is the number of the first malformed line.
    fn parse(text: &str) -> Result<Self, usize> {
        let mut users = HashMap::new();
        for (at, line) in text.lines().enumerate().filter(|(_, line)| !line.is_empty()) {
            let fields = fields(line).ok_or(at + 1)?;
            let [token, name, uid, rest @ ..] = &fields[..] else { return Err(at + 1) };
            let groups = rest.iter().take(1).flat_map(|list| list.split(','));
            let groups = groups.filter(|group| !group.is_empty()).map(str::to_owned).collect();
            if !token.is_empty() {
                let user = UserInfo { uid: uid.clone(), ..UserInfo::authenticated(name.clone(), groups) };
                users.insert(Sha256::digest(token).into(), user.into());
            }
        }
        Ok(Self(users))
    }

    pub(super) fn user(&self, token: &str) -> Option<Arc<UserInfo>> {
        self.0.get(&<[u8; 32]>::from(Sha256::digest(token))).cloned()
    }
}

/// The fields of a CSV line; `None` if a quote is not closed.
fn fields(line: &str) -> Option<Vec<String>> {
    let (mut fields, mut field, mut is_quoted) = (Vec::new(), String::new(), false);
    let mut letters = line.chars().peekable();
    while let Some(letter) = letters.next() {
        match letter {
            '"' if is_quoted && letters.next_if_eq(&'"').is_some() => field.push('"'),
            '"' => is_quoted = !is_quoted,
            ',' if !is_quoted => fields.push(std::mem::take(&mut field)),
            letter => field.push(letter),
        }
    }
    fields.push(field);
    (!is_quoted).then_some(fields)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lines() {
        let check = |text: &str, token: &str, expect: Result<Option<&str>, usize>| {
            let show = |user: Arc<UserInfo>| format!("{} {} {}", user.name, user.uid, user.groups.join("+"));
            let found = TokenFile::parse(text).map(|file| file.user(token).map(show));
            assert_eq!(found, expect.map(|user| user.map(str::to_owned)), "{text}");
        };
        check("t,ada,1", "t", Ok(Some("ada 1 system:authenticated")));
        check("t,ada,1", "other", Ok(None));
        check("\r\nt,\"a\"\"da\",1,\"x,y\",z\r\n", "t", Ok(Some("a\"da 1 x+y+system:authenticated")));
        check(",ada,1", "", Ok(None));
        check("t,ada,1\nu,bob", "t", Err(2));
        check("t,ada,1,\"x", "t", Err(1));
    }
}
