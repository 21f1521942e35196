//! The keys of `daemon.json` that confine containers. Source: Docker, `daemon/config`.

use coracle_json::Value;

use crate::DaemonConfig;

/// Each key, the values with which it protects nothing, and how to get its effect.
const PROTECTIONS: [(&str, &[&str], &str); 21] = [
    ("apparmor-profile", &[], "pass --security-opt apparmor=PROFILE"),
    ("authorization-plugins", &[], "whoever can open the API's socket may do anything"),
    ("bridge", &["docker0"], "pass --network"),
    ("cgroup-parent", &[], "pass --cgroup-parent"),
    ("default-cgroupns-mode", &["host"], "pass --cgroupns private"),
    ("default-network-opts", &[], "pass the options to `network create`"),
    ("default-runtime", &["runc", "io.containerd.runc.v2", "crun", "nvidia"], "containers use the built-in runtime"),
    ("default-ulimits", &[], "pass --ulimit"),
    ("extension-config", &[], PLUGINS),
    ("extension-dirs", &[], PLUGINS),
    ("icc", &["true"], "create a network with -o com.docker.network.bridge.enable_icc=false"),
    (
        "ip",
        &["0.0.0.0"],
        "as in Docker, it covers only the default network, so name the address, as in -p 127.0.0.1:8080:80",
    ),
    ("ip-forward", &["true"], "a bridge network turns IP forwarding on"),
    ("ip-masq", &["true"], "create a network with --internal"),
    ("ip6tables", &["true"], FIREWALL),
    ("iptables", &["true"], FIREWALL),
    ("no-new-privileges", &["false"], "pass --security-opt no-new-privileges"),
    ("nri-opts", &[r#"{"enable":false}"#], PLUGINS),
    ("seccomp-profile", &["builtin", "unconfined"], "pass --security-opt seccomp=FILE"),
    ("selinux-enabled", &["false"], "start Coracle with --selinux"),
    ("userns-remap", &[], "pass --userns auto"),
];
const PLUGINS: &str = "no plugin checks or changes containers";
const FIREWALL: &str = "published ports bypass the host's input rules, so guard them in the chain DOCKER-USER";

/// Returns a warning for each protective key of the file that [`DaemonConfig::load`] reads, unless `is_in_force` says that
/// the key's effect is there anyway. A file that cannot be read gets one warning. Blocks.
#[must_use]
pub fn missing_protections(rootless: bool, is_in_force: &dyn Fn(&str) -> bool) -> Vec<String> {
    match DaemonConfig::load(rootless) {
        Ok(config) => config.map(|config| config.warnings(is_in_force)).unwrap_or_default(),
        Err(error) => vec![format!("{error}: any protections that it asks for are not in force")],
    }
}

impl DaemonConfig {
    fn warnings(&self, is_in_force: &dyn Fn(&str) -> bool) -> Vec<String> {
        let mut warnings = Vec::new();
        for (written, value) in self.settings.as_object().into_iter().flatten() {
            let Some((key, neutral, remedy)) = PROTECTIONS.iter().find(|(key, ..)| key.eq_ignore_ascii_case(written))
            else {
                continue;
            };
            if !is_neutral(value, neutral) && !is_in_force(key) {
                warnings.push(format!("{key:?} in {} is not in force in Coracle: {remedy}", self.path.display()));
            }
        }
        warnings
    }
}

fn is_neutral(value: &Value, neutral: &[&str]) -> bool {
    let text = value.as_str().map_or_else(|| value.to_string(), str::to_owned);
    matches!(text.as_str(), "" | "null" | "[]" | "{}") || neutral.contains(&text.as_str())
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The other keys, by the reason why they get no warning.
    const HARMLESS: [&str; 7] = [
        // They only allow more than the default does.
        "allow-direct-routing bridge-accept-fwmark cpu-rt-period cpu-rt-runtime default-ipc-mode experimental \
         insecure-registries ip-forward-no-drop",
        // They guard dockerd's own listeners. The engine has only its socket.
        "group hosts metrics-addr min-api-version network-diagnostic-port tls tlscacert tlscert tlskey tlsverify",
        // They concern dockerd's own process, storage and helpers.
        "builder containerd containerd-namespace containerd-plugin-namespace cri-containerd data-root debug exec-opts \
         exec-root features firewall-backend labels live-restore log-format log-level pidfile raw-logs rootless \
         shutdown-timeout storage-driver storage-opts userland-proxy userland-proxy-path",
        // They choose addresses and name servers, and close no path.
        "bip bip6 default-address-pools default-gateway default-gateway-v6 dns dns-opts dns-search fixed-cidr \
         fixed-cidr-v6 host-gateway-ip host-gateway-ips ipv6 mtu resolv-conf",
        // They say how images are fetched, and not which.
        "http-proxy https-proxy max-concurrent-downloads max-concurrent-uploads max-download-attempts no-proxy proxies \
         registry-mirrors",
        // They equip a container, and do not confine it. The engine has its own limits for logs and `/dev/shm`.
        "cdi-spec-dirs default-init default-shm-size default-stop-timeout init init-path log-driver log-opts runtimes",
        // There is no Swarm.
        "network-control-plane-mtu node-generic-resources swarm-default-advertise-addr swarm-raft-election-tick \
         swarm-raft-heartbeat-tick",
    ];

    #[test]
    fn each_of_upstreams_keys_is_protective_or_harmless() {
        let harmless = HARMLESS.into_iter().flat_map(str::split_whitespace);
        let known = harmless.chain(PROTECTIONS.map(|(key, ..)| key));
        assert_eq!(coracle_api_keys::upstream_names("dockerd"), Some(known.collect()));
    }

    #[test]
    fn names_the_protections_that_are_missing() {
        let keys = |text: &str| {
            let warnings = DaemonConfig::parse("daemon.json".as_ref(), text.into())
                .unwrap()
                .warnings(&|key| key == "selinux-enabled");
            Vec::from_iter(warnings.iter().filter_map(|warning| warning.split('"').nth(1))).join(" ")
        };
        assert_eq!(keys(r#"{"ip": "127.0.0.1", "ICC": false, "userns-remap": "default"}"#), "ip icc userns-remap");
        assert_eq!(
            keys(r#"{"ip": "0.0.0.0", "icc": true, "default-ulimits": {}, "selinux-enabled": true, "mtu": 9}"#),
            ""
        );
    }
}
