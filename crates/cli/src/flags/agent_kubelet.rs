//! The flags of the kubelet inside `up`, `init` and `join`, and its configuration file.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::path::PathBuf;

use anyhow::{Result, anyhow};
use clap::{ArgMatches, Args, FromArgMatches as _};
use coracle_bootstrap::DataDir;
use coracle_instance::NodeConfig;
use coracle_supervisor::KubeletAddresses;

use super::kubelet::KubeletSettingsFlags;
use crate::commands::components::{self, Sources};
use crate::commands::service::flags_of;
use crate::settings::{Declare as _, InBackup};

/// The flags of `coracle kubelet` whose names mean something else, or nothing, beside those of other components.
const PREFIXED: [&str; 7] = [
    "address",
    "port",
    "healthz-bind-address",
    "healthz-port",
    "tls-min-version",
    "tls-cipher-suites",
    "tls-curve-preferences",
];

#[derive(Debug, Args)]
pub struct AgentKubeletFlags {
    #[command(flatten)]
    own: KubeletProcessFlags,
    #[command(flatten)]
    pub settings: KubeletSettingsFlags,
    /// The flags that stand for the fields of the file which no flag overrides.
    #[arg(skip)]
    pub from_file: Vec<String>,
}

#[derive(Debug, Args)]
#[command(next_help_heading = "Node")]
pub struct KubeletProcessFlags {
    /// A KubeletConfiguration, which is read at each start. Flags override its fields.
    #[arg(long, value_name = "FILE")]
    kubelet_config: Option<PathBuf>,
    /// Directory of `.conf` files that are merged into the KubeletConfiguration, in the order of their names.
    #[arg(long, value_name = "DIR")]
    kubelet_config_dir: Option<PathBuf>,
    /// Address of the kubelet's API [default: all].
    #[arg(long, value_name = "IP")]
    kubelet_address: Option<IpAddr>,
    /// Port of the kubelet's API [default: 10250, or a free one if that is another cluster's].
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    kubelet_port: Option<u16>,
    /// Address of the kubelet's unauthenticated /healthz [default: 127.0.0.1].
    #[arg(long, value_name = "IP")]
    kubelet_healthz_bind_address: Option<IpAddr>,
    /// Port of the kubelet's unauthenticated /healthz, usually 10248 [default: 0, none].
    #[arg(long, value_name = "PORT")]
    kubelet_healthz_port: Option<u16>,
    /// Minimum TLS version of the kubelet's API: VersionTLS12 or VersionTLS13 [default: VersionTLS12].
    #[arg(long, value_name = "VERSION")]
    #[arg(in_backup = InBackup::Restored)]
    kubelet_tls_min_version: Option<String>,
    /// Cipher suites of the kubelet's API for TLS 1.2 [default: all secure ones].
    #[arg(long, value_name = "NAMES", value_delimiter = ',')]
    #[arg(in_backup = InBackup::Restored)]
    kubelet_tls_cipher_suites: Vec<String>,
    /// Key exchange groups of the kubelet's API by their IANA numbers, such as 29 for X25519.
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    #[arg(in_backup = InBackup::Restored)]
    kubelet_tls_curve_preferences: Vec<u16>,
}

impl AgentKubeletFlags {
    /// Adds the fields of `--kubelet-config` to the flags, which were parsed from `matches`. Returns the warnings.
    pub fn read_file(&mut self, matches: &ArgMatches) -> Result<Vec<String>> {
        let sources = Sources { file: self.own.kubelet_config.clone(), drop_ins: self.own.kubelet_config_dir.clone() };
        let Some((flag, path)) = sources.main() else { return Ok(Vec::new()) };
        let failed = |reason: &str| anyhow!("--kubelet-{flag} {}: {reason}", path.display());
        let file = components::read_agent_kubelet_config(&sources).map_err(|reason| failed(&reason))?;
        let given = flags_of::<Self>(matches, &[])?;
        let prefixed = |flag: String| flag.replacen(name_of(&flag), &own_name(name_of(&flag)), 1);
        let mut from_file: Vec<String> = file.arguments.into_iter().map(prefixed).collect();
        from_file.retain(|field| given.iter().all(|flag| name_of(flag) != name_of(field)));
        let command = Self::augment_args(clap::Command::new("coracle")).no_binary_name(true);
        let merged = command.try_get_matches_from(from_file.iter().chain(&given));
        let merged = merged.and_then(|matches| Self::from_arg_matches(&matches)).map_err(|error| {
            failed(error.to_string().lines().next().unwrap_or_default().trim_start_matches("error: "))
        })?;
        *self = Self { from_file, ..merged };
        Ok(file.warnings)
    }

    /// Returns a warning if the node has a file at kubeadm's `/var/lib/kubelet/config.yaml`, which the flags do not name.
    pub fn unread_file(&self, data_dir: &DataDir) -> Option<String> {
        let file = coracle_instance::reservations::kubelet_dir(data_dir).join("config.yaml").canonicalize().ok()?;
        let is_read =
            self.own.kubelet_config.as_ref().is_some_and(|path| path.canonicalize().is_ok_and(|it| it == file));
        (!is_read).then(|| format!("{} is not read: to use it, name it with --kubelet-config", file.display()))
    }

    /// Like [`KubeletSettingsFlags::config`], with the TLS settings.
    pub fn config(&self, data_dir: &DataDir) -> Result<NodeConfig> {
        let mut config = self.settings.config(data_dir)?;
        let own = &self.own;
        let version_min = own.kubelet_tls_min_version.as_deref();
        super::hardening::restrict_tls(
            &mut config.kubelet,
            version_min,
            &own.kubelet_tls_cipher_suites,
            &own.kubelet_tls_curve_preferences,
        )?;
        Ok(config)
    }

    pub fn addresses(&self) -> KubeletAddresses {
        let own = &self.own;
        let healthz_ip = own.kubelet_healthz_bind_address.unwrap_or(Ipv4Addr::LOCALHOST.into());
        KubeletAddresses {
            ip: own.kubelet_address.filter(|ip| !ip.is_unspecified()),
            port: own.kubelet_port,
            healthz: own.kubelet_healthz_port.filter(|port| *port != 0).map(|port| SocketAddr::new(healthz_ip, port)),
        }
    }
}

/// Returns the name that a flag of `coracle kubelet` has in `up`, `init` and `join`.
pub fn own_name(name: &str) -> String {
    if PREFIXED.contains(&name) { format!("kubelet-{name}") } else { name.to_owned() }
}

/// Returns the name in `--name=value`.
pub fn name_of(flag: &str) -> &str {
    flag.trim_start_matches('-').split('=').next().unwrap_or_default()
}

/// Returns the IDs of the flags that conflict with `--no-node`.
pub fn node_ids() -> Vec<clap::Id> {
    let command = KubeletProcessFlags::augment_args(clap::Command::new("coracle"));
    let command = super::reclaim::ReclaimFlags::augment_args(super::kubelet::PodFlags::augment_args(command));
    let command = super::containers::ContainerFlags::augment_args(command);
    let command = super::hardening::HardeningFlags::augment_args(command);
    let ids = command.get_arguments().map(|argument| argument.get_id().clone());
    ids.chain(super::node::IDS.map(clap::Id::from)).collect()
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use coracle_kubelet::{Config as KubeletSettings, EvictionPolicy};

    use super::*;

    const HEADER: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";

    fn parse(line: &str, fields: &str) -> Result<(KubeletSettings, KubeletAddresses, Vec<String>)> {
        let file = tempfile::NamedTempFile::new()?;
        std::fs::write(file.path(), format!("{HEADER}{fields}"))?;
        let line = format!("join --kubelet-config {} {line}", file.path().display());
        let command = AgentKubeletFlags::augment_args(clap::Command::new("join"));
        let matches = command.try_get_matches_from(line.split_whitespace())?;
        let mut flags = AgentKubeletFlags::from_arg_matches(&matches)?;
        let warnings = flags.read_file(&matches)?;
        Ok((flags.config(&DataDir::new("/data".as_ref()))?.kubelet, flags.addresses(), warnings))
    }

    #[test]
    fn flags_override_the_file() -> Result<()> {
        let fields = "
allowedUnsafeSysctls: [net.core.somaxconn, 'kernel.msg*']
clusterDNS: [169.254.20.10]
clusterDomain: example.test.
enforceNodeAllocatable: []
evictionMaxPodGracePeriod: -1
evictionMinimumReclaim: {nodefs.available: 1Gi}
evictionSoft: {memory.available: 7.5%}
evictionSoftGracePeriod: {memory.available: 1m}
healthzPort: 10248
imageMaximumGCAge: 1h
imageMinimumGCAge: 5m
maxPods: 16
port: 1234
rotateCertificates: true
serializeImagePulls: true
syncFrequency: 1s";
        let (settings, addresses, warnings) = parse("--max-pods 20 --cluster-dns 10.0.0.1,10.0.0.2", fields)?;
        assert_eq!((settings.pods_max, settings.cluster_dns.len(), settings.unsafe_sysctls.len()), (20, 2, 2));
        assert_eq!((settings.cluster_domain.as_str(), settings.image_pulls_parallel_max), ("example.test", 1));
        assert_eq!(settings.eviction.soft, EvictionPolicy::parse_thresholds("memory.available<7.5%")?);
        assert_eq!(settings.eviction.minimum_reclaim, EvictionPolicy::parse_reclaims("nodefs.available=1Gi")?);
        assert_eq!((settings.eviction.pod_grace_seconds_max, settings.enforce_node_allocatable), (-1, false));
        assert_eq!([settings.image_gc.age_min, settings.image_gc.age_max], [300, 3600].map(Duration::from_secs));
        assert_eq!((addresses.port, addresses.healthz), (Some(1234), "127.0.0.1:10248".parse().ok()));
        assert!(matches!(warnings.as_slice(), [only] if only.contains("syncFrequency has no effect")), "{warnings:?}");
        Ok(())
    }

    #[test]
    fn drop_ins_are_merged_in_the_order_of_their_names() -> Result<()> {
        let dir = tempfile::tempdir()?;
        for (name, fields) in [
            ("20-last.conf", "cpuCFSQuota: false\nevictionHard: {nodefs.available: 1%}"),
            ("10-first.conf", "cpuCFSQuota: true\nseccompDefault: true\nmemorySwap: {swapBehavior: LimitedSwap}"),
            ("30-editor.conf~", "maxPods: 1"),
        ] {
            std::fs::write(dir.path().join(name), format!("{HEADER}{fields}"))?;
        }

        let line = format!("--kubelet-config-dir {} --merge-default-eviction-settings=false", dir.path().display());
        let (settings, ..) = parse(&line, "maxPods: 16\nevictionHard: {memory.available: 1Mi}")?;
        assert_eq!((settings.has_cpu_quota, settings.seccomp_default, settings.allows_swap), (false, true, true));
        assert_eq!((settings.pods_max, settings.eviction.hard.len()), (16, 2));

        let alone = Sources { file: None, drop_ins: Some(dir.path().to_owned()) };
        let alone = components::read_agent_kubelet_config(&alone).map_err(|error| anyhow!(error))?;
        assert!(alone.arguments.contains(&"--seccomp-default=true".to_owned()), "{:?}", alone.arguments);

        std::fs::write(dir.path().join("40-other.conf"), "kind: Pod")?;
        assert!(parse(&line, "").is_err_and(|error| error.to_string().contains("40-other.conf: expected apiVersion")));
        Ok(())
    }

    #[test]
    fn hard_thresholds_are_merged_with_the_defaults() -> Result<()> {
        let count = |line, fields| parse(line, fields).map(|(settings, ..)| settings.eviction.hard.len());
        let defaults = KubeletSettings::default().eviction.hard.len();
        assert_eq!(count("", "")?, defaults);
        assert_eq!(count("--eviction-hard nodefs.inodesFree<1%", "")?, defaults - 2);
        assert_eq!(count("--eviction-hard nodefs.inodesFree<1%", "mergeDefaultEvictionSettings: true")?, defaults);
        assert_eq!(count("", "evictionHard: {nodefs.inodesFree: 1%}\nmergeDefaultEvictionSettings: false")?, 1);
        assert_eq!([count("", "evictionHard: {}")?, count("--eviction-hard=", "")?], [0, 0]);
        Ok(())
    }

    #[test]
    fn settings_that_protect_something_take_effect() -> Result<()> {
        let fields = "
enableProfilingHandler: false
enableSystemLogHandler: false
failCgroupV1: true
failSwapOn: true
maxPods: 100000
podsPerCore: 2
protectKernelDefaults: true
tlsCurvePreferences: [29]
tlsMinVersion: VersionTLS13";
        let (settings, _, warnings) = parse("", fields)?;
        assert_eq!(warnings, [""; 0]);
        let demands = coracle_kubelet::HostDemands { no_swap: true, cgroup_v2: true, kernel_defaults: true };
        assert_eq!((settings.host_demands, settings.serves_host_logs), (demands, false));
        assert_eq!(settings.pods_max as usize, 2 * coracle_host::info::machine().cpus);
        assert!(settings.tls_provider.cipher_suites.iter().all(|suite| suite.tls13().is_some()));
        assert_eq!(settings.tls_provider.kx_groups.len(), 1);

        let suites = "[TLS_ECDHE_RSA_WITH_AES_128_GCM_SHA256, TLS_RSA_WITH_AES_128_GCM_SHA256]";
        let (settings, ..) = parse("", &format!("tlsMinVersion: VersionTLS10\ntlsCipherSuites: {suites}"))?;
        assert_eq!(settings.tls_provider.cipher_suites.iter().filter(|suite| suite.tls13().is_none()).count(), 1);
        Ok(())
    }

    #[test]
    fn rejects_what_it_cannot_do() {
        for (line, fields, message) in [
            ("--allowed-unsafe-sysctls vm.*", "", "not known to be namespaced"),
            ("--cluster-domain a_b", "", "RFC 1123"),
            ("--enforce-node-allocatable pods,none", "", "use pods or none"),
            ("--eviction-hard cpu.available<1", "", "--eviction-hard"),
            ("--eviction-soft memory.available<1Gi", "", "grace period"),
            ("--image-gc-high-threshold 70", "", "must be less than"),
            ("--serialize-image-pulls", "maxParallelImagePulls: 2", "exclude each other"),
            ("", "maxPods: many", "invalid value 'many' for '--max-pods"),
            ("", "tlsCertFile: a.pem", "the cluster's CA"),
            ("", "enableServer: false", "enableServer=false is not supported"),
            ("", "featureGates: {KubeletTracing: true}", "does not have this feature"),
            ("", "cpuCFSQuotaPeriod: 2s", "between 1ms and 1s"),
            ("", "crashLoopBackOff: {maxContainerRestartPeriod: 6m}", "between 1s and 5m"),
            ("", "memorySwap: {swapBehavior: UnlimitedSwap}", "invalid value 'UnlimitedSwap'"),
            ("", "preloadedImagesVerificationAllowlist: [a.test/*]", "needs the policy"),
            ("", "preloadedImagesVerificationAllowlist: ['a.test/b:1']", "a tag or digest"),
        ] {
            let error = format!("{:#}", parse(line, fields).expect_err(message));
            assert!(error.contains(message), "{line}{fields}: {error}");
        }
    }

    #[test]
    fn zero_pods_in_the_file_is_the_default() -> Result<()> {
        assert_eq!(parse("", "maxPods: 0")?.0.pods_max, 110);
        Ok(())
    }
}
