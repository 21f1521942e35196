//! The flags that give each signer of CertificateSigningRequests a CA of its own.

use std::path::PathBuf;

use clap::Args;
use coracle_supervisor::standalone::NamedSigner;

use super::common::key_pair;

#[derive(Debug, Args)]
#[group(conflicts_with = "cluster_signing_cert_file")]
pub struct SignerFlags {
    /// CA of the signer kubernetes.io/kube-apiserver-client.
    #[arg(
        long = "cluster-signing-kube-apiserver-client-cert-file",
        value_name = "FILE",
        requires = "kube_apiserver_client_key"
    )]
    kube_apiserver_client_cert: Option<PathBuf>,
    /// Private key of the signer kubernetes.io/kube-apiserver-client.
    #[arg(
        long = "cluster-signing-kube-apiserver-client-key-file",
        value_name = "FILE",
        requires = "kube_apiserver_client_cert"
    )]
    kube_apiserver_client_key: Option<PathBuf>,
    /// CA of the signer kubernetes.io/kube-apiserver-client-kubelet.
    #[arg(long = "cluster-signing-kubelet-client-cert-file", value_name = "FILE", requires = "kubelet_client_key")]
    kubelet_client_cert: Option<PathBuf>,
    /// Private key of the signer kubernetes.io/kube-apiserver-client-kubelet.
    #[arg(long = "cluster-signing-kubelet-client-key-file", value_name = "FILE", requires = "kubelet_client_cert")]
    kubelet_client_key: Option<PathBuf>,
    /// CA of the signer kubernetes.io/kubelet-serving.
    #[arg(long = "cluster-signing-kubelet-serving-cert-file", value_name = "FILE", requires = "kubelet_serving_key")]
    kubelet_serving_cert: Option<PathBuf>,
    /// Private key of the signer kubernetes.io/kubelet-serving.
    #[arg(long = "cluster-signing-kubelet-serving-key-file", value_name = "FILE", requires = "kubelet_serving_cert")]
    kubelet_serving_key: Option<PathBuf>,
    /// CA of the signer kubernetes.io/legacy-unknown.
    #[arg(long = "cluster-signing-legacy-unknown-cert-file", value_name = "FILE", requires = "legacy_unknown_key")]
    legacy_unknown_cert: Option<PathBuf>,
    /// Private key of the signer kubernetes.io/legacy-unknown.
    #[arg(long = "cluster-signing-legacy-unknown-key-file", value_name = "FILE", requires = "legacy_unknown_cert")]
    legacy_unknown_key: Option<PathBuf>,
}

impl SignerFlags {
    /// Returns the signers whose files were given.
    pub fn signers(self) -> Vec<NamedSigner> {
        let all = [
            (
                "kubernetes.io/kube-apiserver-client",
                "--cluster-signing-kube-apiserver-client",
                key_pair(self.kube_apiserver_client_cert, self.kube_apiserver_client_key),
            ),
            (
                "kubernetes.io/kube-apiserver-client-kubelet",
                "--cluster-signing-kubelet-client",
                key_pair(self.kubelet_client_cert, self.kubelet_client_key),
            ),
            (
                "kubernetes.io/kubelet-serving",
                "--cluster-signing-kubelet-serving",
                key_pair(self.kubelet_serving_cert, self.kubelet_serving_key),
            ),
            (
                "kubernetes.io/legacy-unknown",
                "--cluster-signing-legacy-unknown",
                key_pair(self.legacy_unknown_cert, self.legacy_unknown_key),
            ),
        ];
        all.into_iter()
            .filter_map(|(name, flag_prefix, files)| Some(NamedSigner { name, flag_prefix, files: files? }))
            .collect()
    }
}
