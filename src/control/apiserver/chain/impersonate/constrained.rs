//! Constrained impersonation: `impersonate:MODE` allows an identity, and `impersonate-on:MODE:VERB` the requests that
//! may be made with it.

use crate::{
    attributes::Attributes,
    authz::Authorizer,
    protocol::request::RequestInfo,
    server::Server,
    user::{MASTERS, NODE_PREFIX, UserInfo, split_account},
};

/// The extra in which the token of a pod names its node.
const NODE_NAME: &str = "authentication.kubernetes.io/node-name";

fn part<'a>(resource: &'a str, name: &'a str) -> Attributes<'a> {
    Attributes { version: "v1", name, ..Attributes::resource("", "authentication.k8s.io", resource) }
}

/// The parts of an identity, each as the resource that an impersonator needs.
pub(super) fn parts(other: &UserInfo) -> Vec<Attributes<'_>> {
    let name = match split_account(&other.name) {
        Some((namespace, name)) => Attributes { namespace, ..part("serviceaccounts", name) },
        None => part("users", &other.name),
    };
    let groups = other.groups.iter().map(|group| part("groups", group));
    let uid = (!other.uid.is_empty()).then(|| part("uids", &other.uid));
    let extras = other.extra.iter().flat_map(|(subresource, values)| {
        values.iter().map(move |value| Attributes { subresource, ..part("userextras", value) })
    });
    std::iter::once(name).chain(groups).chain(uid).chain(extras).collect()
}

/// The modes in which `user` could act as `other`, the narrowest first, each with the parts that it must be allowed.
fn modes<'a>(user: &UserInfo, other: &'a UserInfo) -> Vec<(&'static str, Vec<Attributes<'a>>)> {
    let all = parts(other);
    match (other.name.strip_prefix(NODE_PREFIX), other.name.starts_with("system:serviceaccount:")) {
        (Some(node), _) if all.len() == 1 && !node.is_empty() => {
            let is_own = user.extra.get(NODE_NAME).is_some_and(|names| *names == [node]);
            let own = is_own.then(|| ("associated-node", vec![part("nodes", "")]));
            own.into_iter().chain([("arbitrary-node", vec![part("nodes", node)])]).collect()
        }
        (_, true) if all.len() == 1 && all[0].resource == "serviceaccounts" => vec![("serviceaccount", all)],
        // That group bypasses authorization.
        (None, false) if !other.in_group(MASTERS) => vec![("user-info", all)],
        _ => Vec::new(),
    }
}

/// The first mode that allows `user` this request as `other`.
pub(super) async fn authorize(
    server: &Server,
    user: &UserInfo,
    other: &UserInfo,
    request: &RequestInfo,
) -> Option<&'static str> {
    let authorizer = Authorizer::of(server)?;
    'modes: for (mode, parts) in modes(user, other) {
        let (action, verb) =
            (format!("impersonate-on:{mode}:{}", request.verb), format!("impersonate:{mode}"));
        let mut all = vec![Attributes { verb: &action, ..request.attributes() }];
        all.extend(parts.iter().map(|part| Attributes { verb: &verb, ..*part }));
        for attributes in all {
            if !authorizer.allows(user, &attributes).await {
                continue 'modes;
            }
        }
        return Some(mode);
    }
    None
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_identity_decides_the_modes() {
        let agent = UserInfo { extra: [(NODE_NAME.into(), vec!["w1".into()])].into(), ..UserInfo::default() };
        let check = |name: &str, groups: &[&str], expect: &[&str]| {
            let groups = groups.iter().map(|group| (*group).to_owned()).collect();
            let other = UserInfo { name: name.into(), groups, ..UserInfo::default() };
            assert_eq!(Vec::from_iter(modes(&agent, &other).iter().map(|mode| mode.0)), expect, "{name}");
        };
        check("jane", &["ops"], &["user-info"]);
        check("jane", &[MASTERS], &[]);
        check("system:node:w1", &[], &["associated-node", "arbitrary-node"]);
        check("system:node:w2", &[], &["arbitrary-node"]);
        check("system:node:w2", &["ops"], &[]);
        check("system:serviceaccount:ci:deploy", &[], &["serviceaccount"]);
        check("system:serviceaccount:ci:deploy", &["ops"], &[]);
        check("system:serviceaccount:ci", &[], &[]);
    }
}
