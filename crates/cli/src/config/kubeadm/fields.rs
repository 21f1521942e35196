//! The fields of kubeadm's own documents.

use anyhow::{Context as _, Result, ensure};
use coracle_api_meta::Value;
use coracle_join::tokens;

use super::components::Component;
use super::{Reader, is_empty, scalar};

const NO_PODS: &str = "the components are parts of one process, not pods";
/// The fields that kubeadm knows and Coracle has no use for, by their reason.
const IGNORED: [(&str, &[&str]); 9] = [
    (
        NO_PODS,
        &[
            "patches",
            "imageRepository",
            "dns.imageRepository",
            "dns.imageTag",
            "nodeRegistration.imagePullPolicy",
            "nodeRegistration.imagePullSerial",
            "apiServer.extraEnvs",
            "controllerManager.extraEnvs",
            "scheduler.extraEnvs",
        ],
    ),
    ("the data is in the embedded store, or with --stacked-etcd in a member that Coracle configures", &["etcd.local"]),
    ("only the gRPC endpoints are used", &["etcd.external.httpEndpoints"]),
    ("keys and certificates are in the pki directory of --data-dir", &["certificatesDir", "caCertPath"]),
    (
        "the key types and lifetimes of certificates are fixed",
        &["encryptionAlgorithm", "certificateValidityPeriod", "caCertificateValidityPeriod"],
    ),
    ("the kubeconfig's context is named coracle", &["clusterName"]),
    ("these gates change kubeadm itself", &["featureGates"]),
    ("Coracle has its own timeouts", &["timeouts", "apiServer.timeoutForControlPlane"]),
    ("all API servers use the port of the first", &["controlPlane.localAPIEndpoint.bindPort"]),
];

pub fn reason_for_ignoring(field: &str) -> Option<&'static str> {
    IGNORED.iter().find(|(_, fields)| fields.contains(&field)).map(|(reason, _)| *reason)
}

impl Reader<'_> {
    pub(super) fn init(&mut self) -> Result<()> {
        self.node()?;
        self.tokens()?;
        self.advertise_address("localAPIEndpoint.advertiseAddress")?;
        let port = self.text("localAPIEndpoint.bindPort")?.filter(|port| port != "0");
        self.set("localAPIEndpoint.bindPort", "apiserver-bind-port", Vec::from_iter(port))?;
        self.copy("certificateKey", "certificate-key")
    }

    pub(super) fn cluster(&mut self) -> Result<()> {
        for (field, key) in [
            ("controlPlaneEndpoint", "control-plane-endpoint"),
            ("networking.podSubnet", "pod-network-cidr"),
            ("networking.serviceSubnet", "service-cidr"),
            ("networking.dnsDomain", "cluster-domain"),
            ("etcd.external.caFile", "etcd-cafile"),
            ("etcd.external.certFile", "etcd-certfile"),
            ("etcd.external.keyFile", "etcd-keyfile"),
        ] {
            self.copy(field, key)?;
        }
        let servers = self.texts("etcd.external.endpoints")?;
        self.set("etcd.external.endpoints", "etcd-servers", servers)?;
        let names = self.texts("apiServer.certSANs")?.iter().map(|name| name.to_ascii_lowercase()).collect();
        self.set("apiServer.certSANs", "apiserver-cert-extra-sans", names)?;
        for (field, part) in [("dns.disabled", "dns"), ("proxy.disabled", "proxy")] {
            if self.is_true(field)? {
                self.set(field, "disable", vec![part.to_owned()])?;
            }
        }
        match self.text("kubernetesVersion")?.map(|text| crate::flags::kubernetes_version::known(&text)) {
            Some(Ok(version)) => self.set("kubernetesVersion", "kubernetes-version", vec![version.to_string()])?,
            Some(Err(reason)) => self.warn("kubernetesVersion", &reason),
            None => {}
        }
        self.extra_arguments("apiServer", "extraArgs", Component::ApiServer)?;
        self.extra_arguments("controllerManager", "extraArgs", Component::ControllerManager)?;
        self.extra_arguments("scheduler", "extraArgs", Component::Scheduler)
    }

    pub(super) fn join(&mut self) -> Result<()> {
        self.node()?;
        for (field, key) in [
            ("discovery.bootstrapToken.apiServerEndpoint", "endpoint"),
            ("discovery.bootstrapToken.token", "token"),
            ("discovery.file.kubeConfigPath", "discovery-file"),
            ("discovery.tlsBootstrapToken", "tls-bootstrap-token"),
            ("discovery.timeout", "discovery-timeout"),
            ("timeouts.discovery", "discovery-timeout"),
            ("controlPlane.certificateKey", "certificate-key"),
        ] {
            self.copy(field, key)?;
        }
        let [pins, skip] =
            ["discovery.bootstrapToken.caCertHashes", "discovery.bootstrapToken.unsafeSkipCAVerification"];
        let hashes = self.texts(pins)?;
        // kubeadm checks the hashes if it has any.
        if self.is_true(skip)? && hashes.is_empty() {
            self.set(skip, "discovery-token-unsafe-skip-ca-verification", vec!["true".to_owned()])?;
        }
        self.set(pins, "discovery-token-ca-cert-hash", hashes)?;
        self.advertise_address("controlPlane.localAPIEndpoint.advertiseAddress")
    }

    /// Reads what the documents of `init` and `join` have in common.
    fn node(&mut self) -> Result<()> {
        self.copy("nodeRegistration.name", "node-name")?;
        self.copy("nodeRegistration.criSocket", "container-runtime-endpoint")?;
        if self.is_true("dryRun")? {
            self.set("dryRun", "dry-run", vec!["true".to_owned()])?;
        }
        let field = "nodeRegistration.taints";
        let taints: Option<Vec<String>> = self.list(field)?.iter().map(taint).collect();
        let taints = taints.with_context(|| format!("{}: each needs a key and an effect", self.origin(field)))?;
        self.set(field, "register-with-taints", taints)?;

        let field = "nodeRegistration.ignorePreflightErrors";
        let names = self.texts(field)?.into_iter().map(|name| name.to_ascii_lowercase());
        let (known, others): (Vec<_>, Vec<_>) = names.partition(|name| name.parse::<coracle_doctor::Ignored>().is_ok());
        for name in others {
            self.warn(&format!("{field}: {name}"), "`coracle doctor` has no check of that name");
        }
        self.set(field, "ignore-preflight-errors", known)?;

        for phase in self.texts("skipPhases")? {
            let parts = super::command_line::parts_of_phase(&phase);
            if parts.is_empty() {
                self.warn(&format!("skipPhases: {phase}"), "only the add-ons can be skipped");
            }
            self.set("skipPhases", "disable", parts.iter().map(|part| (*part).to_owned()).collect())?;
        }
        self.extra_arguments("nodeRegistration", "kubeletExtraArgs", Component::Kubelet)
    }

    /// An unspecified address stands for the default.
    fn advertise_address(&mut self, field: &str) -> Result<()> {
        let address = self.text(field)?.filter(|address| !["0.0.0.0", "::"].contains(&address.as_str()));
        self.set(field, "apiserver-advertise-address", Vec::from_iter(address))
    }

    fn tokens(&mut self) -> Result<()> {
        let tokens = self.list("bootstrapTokens")?;
        for index in 1..tokens.len() {
            self.warn(&format!("bootstrapTokens[{index}]"), "`coracle token create` makes further tokens");
        }
        let Some(first) = tokens.first() else { return Ok(()) };
        let fields =
            first.as_object().with_context(|| format!("{}: expected objects", self.origin("bootstrapTokens")))?;
        for (name, value) in fields.iter().filter(|(_, value)| !is_empty(value)) {
            let field = format!("bootstrapTokens[0].{name}");
            let mut items: Vec<&str> = value.as_array().into_iter().flatten().filter_map(Value::as_str).collect();
            items.sort();
            match name.as_str() {
                "token" | "ttl" => {
                    let text = scalar(value);
                    ensure!(text.is_some(), "{}: expected a single value", self.origin(&field));
                    self.set(&field, if name == "ttl" { "token-ttl" } else { "token" }, Vec::from_iter(text))?;
                }
                "usages" if items == ["authentication", "signing"] => {}
                "groups" if items == [tokens::BOOTSTRAP_GROUP] => {}
                "expires" => self.warn(&field, "use ttl"),
                _ => self.warn(&field, "the token has kubeadm's default usages and group, and a fixed description"),
            }
        }
        Ok(())
    }
}

/// Returns `1.36` for `v1.36.2`.
fn taint(item: &Value) -> Option<String> {
    Some(format!("{}={}:{}", item["key"].as_str()?, scalar(&item["value"])?, item["effect"].as_str()?))
}
