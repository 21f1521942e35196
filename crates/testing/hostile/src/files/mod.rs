//! The targets for configuration files and image manifests. Their seeds are beside this file, separated by empty lines.

use std::path::Path;

use coracle_apiserver::{
    AbacPolicies, Admission, AdmissionFiles, AdmissionFlags, AuditPolicy, Authentication, Authorization, Egress,
    Tracing,
};
use coracle_client::{ClientConfig, Kubeconfig};
use coracle_dockerd_config::DaemonConfig;
use coracle_keyring::DockerConfig;
use coracle_pki::{JwkSet, Jwt};
use coracle_resolve::ResolvConf;

pub(crate) const CONFIG_SEEDS: &str = include_str!("config.txt");
pub(crate) const COMPONENT_SEEDS: &str = include_str!("components.txt");
pub(crate) const CLIENT_SEEDS: &str = include_str!("clients.txt");
/// In the order of the results of [`machine`].
pub(crate) const MACHINE_SEEDS: &str = include_str!("machine.txt");

/// Returns whether the input is a valid `config.yaml`, or a valid file of kubeadm with the documents that it may hold.
pub fn config(data: &[u8]) -> bool {
    std::str::from_utf8(data).is_ok_and(|text| coracle_cli::internals::parse(text).is_ok())
}

/// Returns whether the API server or the scheduler accepts the input as one of its files. No file that it names is read.
pub fn components(data: &[u8]) -> bool {
    let Ok(text) = std::str::from_utf8(data) else { return false };
    let plugins = ["EventRateLimit", "PodNodeSelector"].map(str::to_owned);
    let flags = AdmissionFlags { enable: plugins.into(), ..AdmissionFlags::default() };
    let files = AdmissionFiles { text: &|_| Ok(String::new()), kubeconfig: &|_| Ok(Kubeconfig::default()) };
    let document = coracle_api_meta::yaml::first(text);

    let accepted = [
        AbacPolicies::parse(text).is_ok(),
        Admission::new(&flags, Some(text), Path::new("/"), &files).is_ok(),
        AuditPolicy::parse(text).is_ok(),
        Authentication::parse(text, &[]).is_ok(),
        Authorization::parse(text, &|_| Ok(ClientConfig::default())).is_ok(),
        Egress::parse(text, &|_| Ok(Vec::new())).is_ok(),
        Tracing::parse(text).is_ok(),
        coracle_encryption::is_valid_configuration(text),
        document.is_ok_and(|document| coracle_plan_scheduler::Config::parse(&document.value).is_ok()),
    ];
    accepted.contains(&true)
}

/// Returns whether the input is something that a client reads: an image's manifest or configuration, a kubeconfig,
/// Docker's credentials, a token, an issuer's keys or a `resolv.conf`.
pub fn clients(data: &[u8]) -> bool {
    let text = String::from_utf8_lossy(data);
    let accepted = [
        coracle_image::internals::is_valid_document(data),
        Kubeconfig::parse(data.to_vec(), "config").is_ok_and(|config| config.to_yaml().is_ok()),
        DockerConfig::parse(data).is_ok(),
        DockerConfig::parse_legacy(data).is_ok(),
        Jwt::parse(&text).is_ok(),
        coracle_json::from_slice(data).is_ok_and(|keys| JwkSet::read(&keys).is_some()),
        ResolvConf::parse(&text) != ResolvConf::parse(""),
    ];
    accepted.contains(&true)
}

/// Returns whether the input is valid as a seccomp profile, a CDI spec, a `hosts.toml`, a `daemon.json`, a `kuberc` and a
/// manifest of kubectl.
pub fn machine(data: &[u8]) -> [bool; 6] {
    let text = String::from_utf8_lossy(data);
    let document = coracle_api_meta::yaml::first(&text).map(|document| document.value).unwrap_or_default();
    // More mutations of YAML stay well-formed than of JSON.
    let json = document.to_string();
    [
        coracle_runtime::internals::is_valid_seccomp_profile(json.as_bytes()),
        coracle_runtime::internals::is_valid_cdi_spec(document),
        coracle_image::internals::is_valid_hosts_file(&text),
        DaemonConfig::parse(Path::new("daemon.json"), data.to_vec())
            .is_ok_and(|config| !config.registry_mirrors().is_empty()),
        coracle_kubectl::internals::kuberc_allows_plugin(&text),
        coracle_kubectl::internals::is_valid_manifest(data),
    ]
}
