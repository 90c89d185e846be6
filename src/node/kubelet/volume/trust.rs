//! The trust anchors of a `clusterTrustBundle` source, and the form in which pods get certificates.

use std::collections::BTreeSet;

use k8s_openapi::api::core::v1::ClusterTrustBundleProjection;
use kube::{api::ListParams, core::Selector};
use rustls::pki_types::{CertificateDer, pem::PemObject};

use crate::{Error, cluster::Cluster, error::Result};

/// The certificates of a PEM text.
pub(super) fn decode(pem: &str) -> impl Iterator<Item = Vec<u8>> {
    let text = pem.trim_start_matches('\u{feff}').as_bytes();
    CertificateDer::pem_slice_iter(text).map_while(std::result::Result::ok).map(|der| der.to_vec())
}

/// Certificates as PEM, without text between the blocks.
pub(super) fn encode(certificates: impl IntoIterator<Item = Vec<u8>>) -> String {
    certificates.into_iter().map(|der| serve::pem::encode(&der)).collect()
}

/// The list request for a source's bundles; `None` if it selects none.
fn query(source: &ClusterTrustBundleProjection) -> Option<ListParams> {
    if let Some(name) = &source.name {
        return Some(ListParams::default().fields(&format!("metadata.name={name}")));
    }
    let labels = Selector::try_from(source.label_selector.clone()?).ok()?;
    Some(
        ListParams::default()
            .fields(&format!("spec.signerName={}", source.signer_name.as_ref()?))
            .labels_from(&labels),
    )
}

/// The anchors of all selected bundles, each once.
pub(super) async fn anchors(cluster: &dyn Cluster, source: &ClusterTrustBundleProjection) -> Result<String> {
    let bundles = match query(source) {
        Some(query) => cluster.trust_bundles(&query).await?,
        None => Vec::new(),
    };
    if bundles.is_empty() && source.optional != Some(true) {
        return Err(Error::Volume(match (&source.name, source.signer_name.as_deref().unwrap_or_default()) {
            (Some(name), _) => format!("clustertrustbundle {name:?} not found"),
            (None, signer) => {
                format!("no ClusterTrustBundle of the signer {signer:?} matches the labelSelector")
            }
        }));
    }
    Ok(encode(bundles.iter().flat_map(|one| decode(&one.spec.trust_bundle)).collect::<BTreeSet<_>>()))
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn certificates_lose_the_text_around_them() {
        let pem = rcgen::generate_simple_self_signed([]).unwrap().cert.pem();
        assert_eq!(
            encode(decode(&format!("\u{feff}{}note\n{pem}", pem.replace('\n', "\r\n")))),
            pem.repeat(2)
        );
    }

    #[test]
    fn a_signer_without_a_selector_matches_nothing() {
        let selectors = |source: Value| {
            let query = query(&serde_json::from_value(source).unwrap())?;
            Some(format!("{} {}", query.field_selector?, query.label_selector.unwrap_or_default()))
        };
        assert_eq!(selectors(json!({"name": "a"})).unwrap(), "metadata.name=a ");
        assert_eq!(
            selectors(json!({"signerName": "a/b", "labelSelector": {}})).unwrap(),
            "spec.signerName=a/b "
        );
        let labelled = json!({"signerName": "a/b", "labelSelector": {"matchLabels": {"k": "v"}}});
        assert_eq!(selectors(labelled).unwrap(), "spec.signerName=a/b k=v");
        assert_eq!(selectors(json!({"signerName": "a/b"})), None);
    }
}
