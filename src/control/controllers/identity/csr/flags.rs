//! Flags for the CAs of the four signers: one shared CA, or one per signer.

use std::{collections::BTreeMap, path::PathBuf};

use super::{CLIENT, KUBELET_CLIENT, KUBELET_SERVING, LEGACY, signing::SIGNERS};

/// Per-signer CA flags, named as upstream. Each pair overrides `--cluster-signing-cert-file` and
/// `--cluster-signing-key-file` for its signer.
#[derive(clap::Args, Debug, Clone, Default)]
pub struct SignerFlags {
    /// CA certificate for the signer kubernetes.io/kubelet-serving. Requests to this signer are approved
    /// automatically only if it has a CA of its own. Otherwise, approve them manually.
    #[arg(long, requires = "cluster_signing_kubelet_serving_key_file")]
    pub cluster_signing_kubelet_serving_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-kubelet-serving-cert-file.
    #[arg(long, requires = "cluster_signing_kubelet_serving_cert_file")]
    pub cluster_signing_kubelet_serving_key_file: Option<PathBuf>,
    /// CA certificate for the signer kubernetes.io/kube-apiserver-client-kubelet.
    #[arg(long, requires = "cluster_signing_kubelet_client_key_file")]
    pub cluster_signing_kubelet_client_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-kubelet-client-cert-file.
    #[arg(long, requires = "cluster_signing_kubelet_client_cert_file")]
    pub cluster_signing_kubelet_client_key_file: Option<PathBuf>,
    /// CA certificate for the signer kubernetes.io/kube-apiserver-client.
    #[arg(long, requires = "cluster_signing_kube_apiserver_client_key_file")]
    pub cluster_signing_kube_apiserver_client_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-kube-apiserver-client-cert-file.
    #[arg(long, requires = "cluster_signing_kube_apiserver_client_cert_file")]
    pub cluster_signing_kube_apiserver_client_key_file: Option<PathBuf>,
    /// CA certificate for the signer kubernetes.io/legacy-unknown.
    #[arg(long, requires = "cluster_signing_legacy_unknown_key_file")]
    pub cluster_signing_legacy_unknown_cert_file: Option<PathBuf>,
    /// Private key for --cluster-signing-legacy-unknown-cert-file.
    #[arg(long, requires = "cluster_signing_legacy_unknown_cert_file")]
    pub cluster_signing_legacy_unknown_key_file: Option<PathBuf>,
}

impl SignerFlags {
    /// The files of a signer's own CA: certificate and key.
    fn own(&self, signer: &str) -> Option<(&PathBuf, &PathBuf)> {
        let (certificate, key) = match signer {
            KUBELET_SERVING => (
                &self.cluster_signing_kubelet_serving_cert_file,
                &self.cluster_signing_kubelet_serving_key_file,
            ),
            KUBELET_CLIENT => (
                &self.cluster_signing_kubelet_client_cert_file,
                &self.cluster_signing_kubelet_client_key_file,
            ),
            CLIENT => (
                &self.cluster_signing_kube_apiserver_client_cert_file,
                &self.cluster_signing_kube_apiserver_client_key_file,
            ),
            LEGACY => (
                &self.cluster_signing_legacy_unknown_cert_file,
                &self.cluster_signing_legacy_unknown_key_file,
            ),
            _ => return None,
        };
        certificate.as_ref().zip(key.as_ref())
    }

    /// Reads the CA of each signer that has one. `shared` is the fallback for signers without their own CA.
    pub(crate) fn read<E>(
        &self,
        shared: Option<&Pair>,
        read: impl Fn(&PathBuf) -> Result<String, E>,
    ) -> Result<BTreeMap<&'static str, Pair>, E> {
        let mut pairs = BTreeMap::new();
        for signer in SIGNERS {
            let own = self.own(signer).map(|(certificate, key)| Ok((read(certificate)?, read(key)?)));
            if let Some(pair) = own.transpose()?.or_else(|| shared.cloned()) {
                pairs.insert(*signer, pair);
            }
        }
        Ok(pairs)
    }
}

/// Certificate and key of a CA, as PEM.
pub(crate) type Pair = (String, String);

/// Whether kubelet serving certificates have a dedicated CA: one that no other signer uses, and that is not
/// in `root`, the CA bundle that clients of the API server trust.
pub(crate) fn has_kubelet_ca(pairs: &BTreeMap<&'static str, Pair>, root: Option<&str>) -> bool {
    let Some((own, _)) = pairs.get(KUBELET_SERVING) else { return false };
    let own = serve::pem::first_certificate(own).trim();
    let others = pairs.iter().filter(|(signer, _)| **signer != KUBELET_SERVING);
    !others.map(|(_, (certificate, _))| certificate.as_str()).chain(root).any(|bundle| bundle.contains(own))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_separate_kubelet_serving_ca_is_detected() {
        let check = |own: &[&str], root: &str, expect: bool| {
            let flags = SignerFlags {
                cluster_signing_kubelet_serving_cert_file: own.first().map(PathBuf::from),
                cluster_signing_kubelet_serving_key_file: own.first().map(PathBuf::from),
                ..Default::default()
            };
            let shared = ("cluster\n".to_owned(), "key".to_owned());
            let read = |path: &PathBuf| Ok::<_, ()>(path.display().to_string());
            let pairs = flags.read(Some(&shared), read).unwrap();
            assert_eq!(pairs.len(), 4);
            assert_eq!(has_kubelet_ca(&pairs, Some(root)), expect, "{own:?} {root}");
        };
        check(&[], "cluster", false);
        check(&["kubelets"], "cluster", true);
        check(&["cluster"], "other", false);
        let (old, new) = ("old-----END CERTIFICATE-----\n", "new-----END CERTIFICATE-----\n");
        check(&[&format!("{old}{new}")], old, false);
        check(&[&format!("{new}{old}")], old, true);
        check(&["kubelets"], "cluster\nkubelets\n", false);
    }
}
