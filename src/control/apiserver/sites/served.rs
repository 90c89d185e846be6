//! The certificates that an Ingress controller loads, with an index of their names that lasts between writes.
//!
//! Invariant: a Secret is parsed and indexed again only after it, or a Certificate of cert-manager for it, has changed.

use std::{
    collections::{BTreeMap, BTreeSet},
    sync::Arc,
};

use api::Object;
use parking_lot::{RwLock, RwLockReadGuard, RwLockWriteGuard};

use super::{
    CERT_MANAGER, Names,
    certificates::{self, Certificate},
    claims::wildcard,
    limits, list,
};
use crate::{named_secrets, server::Server};

/// Pairs of a name and the key of a Secret.
type Index = BTreeSet<(String, Arc<str>)>;

#[derive(Default)]
pub(crate) struct Served {
    by_key: BTreeMap<Arc<str>, (Versions, Certificate)>,
    by_name: Index,
    /// By the wildcards that would match their names.
    by_wildcard: Index,
}

/// The versions of the objects from which a certificate's names follow.
#[derive(Clone, Eq, PartialEq)]
struct Versions {
    secret: Option<u64>,
    requests: Vec<String>,
}

/// A Secret that has not been parsed, and the Certificates that cert-manager is to write into it.
struct Source<'a> {
    namespace: &'a str,
    name: &'a str,
    requests: Vec<Arc<Object>>,
    versions: Versions,
}

type Sources<'a> = BTreeMap<&'a str, Source<'a>>;

impl Served {
    pub(super) fn current(server: &Server) -> RwLockReadGuard<'_, Self> {
        let keys = named_secrets::named(server);
        let sources = sources(server, &keys);
        let lock = server.extension::<RwLock<Self>>();
        let served = lock.read();
        if served.by_key.len() == sources.len() && sources.iter().all(|(key, one)| served.has(key, one)) {
            return served;
        }
        drop(served);
        let mut served = lock.write();
        served.update(&sources, |source| source.parse(server));
        RwLockWriteGuard::downgrade(served)
    }

    pub(crate) fn get(&self, key: &str) -> Option<&Certificate> {
        self.by_key.get(key).map(|(_, certificate)| certificate)
    }

    pub(crate) fn all(&self) -> impl Iterator<Item = &Certificate> {
        self.by_key.values().map(|(_, certificate)| certificate)
    }

    /// The certificates that have exactly this name.
    pub(super) fn of(&self, name: &str) -> impl Iterator<Item = &Certificate> {
        self.find(&self.by_name, name)
    }

    /// The certificates with a name that this wildcard matches.
    pub(super) fn below(&self, wildcard: &str) -> impl Iterator<Item = &Certificate> {
        self.find(&self.by_wildcard, wildcard)
    }

    fn find<'a>(&'a self, index: &'a Index, name: &str) -> impl Iterator<Item = &'a Certificate> {
        let pairs = index.range((name.to_owned(), Arc::default())..);
        pairs.take_while(move |(found, _)| found == name).filter_map(|(_, key)| self.get(key))
    }

    fn has(&self, key: &str, source: &Source<'_>) -> bool {
        self.by_key.get(key).is_some_and(|(versions, _)| *versions == source.versions)
    }

    fn update(&mut self, sources: &Sources<'_>, mut parse: impl FnMut(&Source<'_>) -> Certificate) {
        let is_stale = |key: &Arc<str>, (versions, _): &mut (Versions, Certificate)| {
            sources.get(&**key).is_none_or(|source| source.versions != *versions)
        };
        for (key, (_, certificate)) in self.by_key.extract_if(.., is_stale) {
            for name in held_names(&certificate) {
                self.by_name.remove(&(name.clone(), key.clone()));
                self.by_wildcard.remove(&(wildcard(name), key.clone()));
            }
        }
        for (key, source) in sources {
            if self.by_key.contains_key(*key) {
                continue;
            }
            let key = Arc::<str>::from(*key);
            let certificate = parse(source);
            for name in held_names(&certificate) {
                self.by_name.insert((name.clone(), key.clone()));
                self.by_wildcard.insert((wildcard(name), key.clone()));
            }
            self.by_key.insert(key, (source.versions.clone(), certificate));
        }
    }
}

/// Names such as "localhost" are in the certificates of many namespaces.
pub(super) fn held_names(certificate: &Certificate) -> impl Iterator<Item = &String> {
    certificate.names.iter().filter(|name| name.len() <= limits::NAME_BYTES && name.contains('.'))
}

impl Source<'_> {
    fn parse(&self, server: &Server) -> Certificate {
        let secret = server.cached_get(&server.resource("", "secrets"), self.namespace, self.name);
        let mut certificate = Certificate::new(self.namespace, self.name, secret);
        certificate.names.extend(self.requests.iter().flat_map(|one| certificates::requested(one)));
        certificate
    }
}

/// The certificates in the Secrets with these keys, and those that cert-manager is to write into them.
pub(crate) fn certificates_in(server: &Server, keys: &Names) -> impl Iterator<Item = Certificate> {
    sources(server, keys).into_values().map(|source| source.parse(server))
}

/// The certificates of cert-manager whose Secrets no Ingress controller loads.
pub(crate) fn unserved(server: &Server) -> Vec<Certificate> {
    let requested: Names =
        list(server, CERT_MANAGER, "certificates", None).iter().map(|one| secret_of(one)).collect();
    certificates_in(server, &(&requested - &*named_secrets::named(server))).collect()
}

/// The key of the Secret that a Certificate of cert-manager is for.
pub(crate) fn secret_of(request: &Object) -> String {
    format!("{}/{}", request.namespace(), request.str_at("spec.secretName"))
}

fn sources<'a>(server: &Server, keys: &'a Names) -> Sources<'a> {
    let secrets = server.resource("", "secrets");
    let mut requested = BTreeMap::<String, Vec<Arc<Object>>>::new();
    for one in list(server, CERT_MANAGER, "certificates", None) {
        requested.entry(secret_of(&one)).or_default().push(one);
    }
    let source = |key: &'a String| {
        let (namespace, name) = key.split_once('/')?;
        let requests = requested.remove(key).unwrap_or_default();
        let versions = Versions {
            secret: server.cache_of(&secrets).get(&secrets, namespace, name).map(|entry| entry.revision),
            requests: requests.iter().map(|one| one.str_at("metadata.resourceVersion").to_owned()).collect(),
        };
        Some((key.as_str(), Source { namespace, name, requests, versions }))
    };
    keys.iter().filter_map(source).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Updates to Secrets at these revisions, and returns those that were parsed. Each has the name `NAME.REVISION`.
    fn parsed(served: &mut Served, secrets: &[(&str, u64)]) -> Vec<String> {
        let sources = secrets.iter().map(|&(name, revision)| {
            let versions = Versions { secret: Some(revision), requests: Vec::new() };
            (name, Source { namespace: "team", name, requests: Vec::new(), versions })
        });
        let mut parsed = Vec::new();
        served.update(&sources.collect(), |source| {
            parsed.push(source.name.to_owned());
            let mut certificate = Certificate::new(source.namespace, source.name, None);
            certificate.names.insert(format!("{}.{}", source.name, source.versions.secret.unwrap()));
            certificate
        });
        parsed
    }

    #[test]
    fn only_changed_secrets_are_parsed() {
        let mut served = Served::default();
        assert_eq!(parsed(&mut served, &[("a", 1), ("b", 1)]), ["a", "b"]);
        assert_eq!(parsed(&mut served, &[("a", 1), ("b", 1), ("c", 1)]), ["c"]);
        assert_eq!(parsed(&mut served, &[("a", 1), ("b", 2)]), ["b"]);
        assert_eq!(["a.1", "b.1", "b.2", "c.1"].map(|name| served.of(name).count()), [1, 0, 1, 0]);
        assert_eq!(["*.1", "*.2"].map(|name| served.below(name).count()), [1, 1]);
        assert_eq!(parsed(&mut served, &[]), [""; 0]);
        assert!(served.by_name.is_empty() && served.by_wildcard.is_empty());
    }
}
