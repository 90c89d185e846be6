//! Request header authentication. The headers are trusted only from a peer with a front proxy client
//! certificate.

use std::collections::BTreeMap;

use http::HeaderMap;
use serve::Peer;

use super::{Error, certificate::Ca};
use crate::{flags::Flags, protocol::request::decode, user::UserInfo};

/// The CA, allowed names and headers of trusted front proxies.
pub(crate) struct FrontProxy {
    ca: Ca,
    names: Vec<String>,
    headers: Headers,
}

/// The configured header names, in lower case.
struct Headers {
    user: Vec<String>,
    uid: Vec<String>,
    groups: Vec<String>,
    extra_prefixes: Vec<String>,
}

impl FrontProxy {
    /// `None` when no CA for front proxies is configured.
    pub(crate) fn new(flags: &Flags) -> Result<Option<Self>, Error> {
        let Some(path) = &flags.requestheader_client_ca_file else { return Ok(None) };
        Ok(Some(Self {
            ca: Ca::new(path)?,
            names: flags.requestheader_allowed_names.clone(),
            headers: Headers::new([
                &flags.requestheader_username_headers,
                &flags.requestheader_uid_headers,
                &flags.requestheader_group_headers,
                &flags.requestheader_extra_headers_prefix,
            ]),
        }))
    }

    /// The CA that signs front proxy certificates.
    pub(crate) fn ca(&self) -> &Ca {
        &self.ca
    }

    /// The user named in the headers, if the peer is a front proxy.
    pub(crate) fn user(&self, peer: &Peer, headers: &HeaderMap) -> Option<UserInfo> {
        let common_name = &peer.identity()?.common_name;
        let name = self.headers.first(headers, &self.headers.user)?;
        let is_allowed = self.names.is_empty() || self.names.contains(common_name);
        (is_allowed && self.ca.trusts(peer)).then(|| self.headers.user(name, headers))
    }

    /// Removes the headers that a front proxy may set.
    pub(crate) fn strip(&self, headers: &mut HeaderMap) {
        let own = |name: &str| {
            let Headers { user, uid, groups, extra_prefixes } = &self.headers;
            user.iter().chain(uid).chain(groups).any(|own| own == name)
                || extra_prefixes.iter().any(|prefix| name.starts_with(prefix))
        };
        let names: Vec<_> = headers.keys().filter(|name| own(name.as_str())).cloned().collect();
        for name in names {
            headers.remove(name);
        }
    }
}

impl Headers {
    fn new(names: [&[String]; 4]) -> Self {
        let [user, uid, groups, extra_prefixes] =
            names.map(|names| names.iter().map(|name| name.to_lowercase()).collect());
        Self { user, uid, groups, extra_prefixes }
    }

    fn first(&self, headers: &HeaderMap, names: &[String]) -> Option<String> {
        names.iter().find_map(|name| values(headers, name).next())
    }

    fn user(&self, name: String, headers: &HeaderMap) -> UserInfo {
        let groups = self.groups.iter().flat_map(|name| values(headers, name)).collect();
        let mut user = UserInfo::authenticated(name, groups);
        user.uid = self.first(headers, &self.uid).unwrap_or_default();
        user.extra = self.extra(headers);
        user
    }

    fn extra(&self, headers: &HeaderMap) -> BTreeMap<String, Vec<String>> {
        let mut extra: BTreeMap<String, Vec<String>> = BTreeMap::new();
        for name in headers.keys() {
            let key = self.extra_prefixes.iter().find_map(|p| name.as_str().strip_prefix(p));
            if let Some(key) = key {
                extra
                    .entry(decode(key, false).into_owned())
                    .or_default()
                    .extend(values(headers, name.as_str()));
            }
        }
        extra
    }
}

fn values<'a>(headers: &'a HeaderMap, name: &str) -> impl Iterator<Item = String> + use<'a> {
    let texts = headers.get_all(name).into_iter();
    // `to_str` accepts only ASCII.
    let texts = texts.filter_map(|value| str::from_utf8(value.as_bytes()).ok());
    texts.filter(|text| !text.is_empty()).map(str::to_owned)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_in_headers() {
        let names = Headers::new([
            &["X-Remote-User".into()],
            &["X-Remote-Uid".into()],
            &["X-Remote-Group".into()],
            &["X-Remote-Extra-".into()],
        ]);
        let mut headers = HeaderMap::new();
        for (name, value) in [
            ("x-remote-user", "zoë"),
            ("x-remote-uid", "7"),
            ("x-remote-group", "dev"),
            ("x-remote-group", "ops"),
            ("x-remote-extra-example.org%2fteam", "blue"),
        ] {
            headers.append(name, value.as_bytes().try_into().unwrap());
        }
        let name = names.first(&headers, &names.user).unwrap();
        let user = names.user(name, &headers);
        assert_eq!((user.name.as_str(), user.uid.as_str()), ("zoë", "7"));
        assert_eq!(user.groups, ["dev", "ops", "system:authenticated"]);
        assert_eq!(user.extra["example.org/team"], ["blue"]);
    }
}
