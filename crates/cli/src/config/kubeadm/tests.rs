//! Tests of the flags and warnings that kubeadm's files turn into.

use expect_test::expect;

use crate::config::{Kind, Location, resolve};

const V3: &str = "apiVersion: kubeadm.k8s.io/v1beta3\nkind:";
const V4: &str = "apiVersion: kubeadm.k8s.io/v1beta4\nkind:";

/// Returns the command, its flags and the warnings, one on each line; or the error.
fn outcome(kind: Kind, text: &str, line: &str) -> String {
    let file = tempfile::NamedTempFile::new().expect("file");
    std::fs::write(&file, text).expect("write");
    let name = file.path().display().to_string();
    let flags = line.split_whitespace().map(str::to_owned).chain([format!("--config={name}")]).collect();
    let text = match resolve(Some(kind), flags, Location::None) {
        Ok(mut it) => {
            it.kind.command().try_get_matches_from(&it.arguments).expect("valid flags");
            let keys = crate::config::keys::Keys::of(it.kind);
            let service = crate::settings::Repeater::Service;
            let mut lasting = it.arguments.clone();
            lasting.retain(|flag| {
                keys.declaration(crate::flags::agent_kubelet::name_of(flag)).lifetime.is_repeated_by(service)
            });
            lasting.push("--config=".to_owned());
            assert_eq!(it.for_later_starts(it.arguments.clone(), service), lasting, "the service gets all that last");
            it.arguments.pop();
            [vec![it.kind.name().to_owned()], it.arguments, it.warnings].concat().join("\n")
        }
        Err(error) => format!("error: {error:#}"),
    };
    text.replace(&format!("{name}: "), "")
}

#[test]
fn translates_init() {
    let text = format!(
        "{V4} InitConfiguration
bootstrapTokens:
- {{token: abcdef.0123456789abcdef, ttl: 1h0m0s, usages: [signing, authentication]}}
- token: bbcdef.0123456789abcdef
localAPIEndpoint: {{advertiseAddress: 0.0.0.0, bindPort: 7443}}
certificateKey: {}
skipPhases: [addon/kube-proxy, preflight]
nodeRegistration:
  name: first
  criSocket: unix:///run/c.sock
  taints: [{{key: a, effect: NoSchedule}}]
  ignorePreflightErrors: [Swap, NumCPU]
  kubeletExtraArgs: [{{name: max-pods, value: '30'}}, {{name: port, value: '1234'}}, {{name: network-plugin, value: cni}}]
---
{V4} ClusterConfiguration
kubernetesVersion: v1.30.0
controlPlaneEndpoint: api.example:443
dns: {{disabled: true}}
etcd: {{local: {{dataDir: /var/lib/etcd}}}}
networking: {{podSubnet: 10.50.0.0/16, serviceSubnet: 10.96.0.0/12, dnsdomain: a}}
apiServer:
  certSANs: [API.example]
  extraVolumes: [{{name: a, hostPath: /srv/audit, mountPath: /audit}}]
  extraArgs:
  - {{name: audit-policy-file, value: /audit/policy.yaml}}
  - {{name: service-account-issuer, value: one}}
  - {{name: service-account-issuer, value: two}}
  - {{name: enable-bootstrap-token-auth, value: 'true'}}
  - {{name: debug-socket-path, value: /a}}
  - {{name: data-dir, value: /a}}
controllerManager: {{extraArgs: [{{name: node-monitor-grace-period, value: 20s}}, {{name: controllers, value: '*,-job'}},
  {{name: bind-address, value: 0.0.0.0}}]}}
scheduler: {{}}
---
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
maxPods: 20
healthzPort: 10248
failSwapOn: false
featureGates: {{KubeletTracing: true}}
syncFrequency: 1s
---
apiVersion: kubeproxy.config.k8s.io/v1alpha1
kind: KubeProxyConfiguration
mode: iptables
ipvs: {{scheduler: lc}}
metricsBindAddress: 0.0.0.0
clientConnection: {{kubeconfig: /var/lib/kube-proxy/kubeconfig.conf}}
---
{V4} JoinConfiguration
",
        "a".repeat(64)
    );
    expect![[r#"
        init
        --max-pods=30
        --kubelet-healthz-port=10248
        --fail-swap-on=false
        --proxy-mode=iptables
        --metrics-bind-address=0.0.0.0:10249
        --control-plane-endpoint=api.example:443
        --pod-network-cidr=10.50.0.0/16
        --service-cidr=10.96.0.0/12
        --apiserver-cert-extra-sans=api.example
        --disable=dns
        --disable=proxy
        --audit-policy-file=/srv/audit/policy.yaml
        --service-account-issuer=one
        --service-account-issuer=two
        --node-monitor-grace-period=20s
        --controllers=*,-job
        --container-runtime-endpoint=unix:///run/c.sock
        --register-with-taints=a=:NoSchedule
        --ignore-preflight-errors=swap
        --kubelet-port=1234
        --token=abcdef.0123456789abcdef
        --token-ttl=1h0m0s
        --apiserver-bind-port=7443
        --node-name=typed
        JoinConfiguration has no effect with `coracle init`
        KubeletConfiguration applies to this machine only: give it to `coracle join` on the others too
        KubeletConfiguration.syncFrequency has no effect: the field is unknown or not supported
        KubeletConfiguration.featureGates has no effect: --feature-gates KubeletTracing=true is not supported: Coracle does not have this feature
        KubeProxyConfiguration applies to this machine only: give it to `coracle join` on the others too
        KubeProxyConfiguration.ipvs.scheduler has no effect: the mode is not ipvs
        KubeProxyConfiguration.clientConnection.kubeconfig has no effect: Coracle has no such setting for this component
        ClusterConfiguration.kubernetesVersion has no effect: this release of Coracle serves Kubernetes 1.34 to 1.37
        ClusterConfiguration.apiServer.extraArgs.debug-socket-path: --debug-socket-path is not supported: there is no debugging socket; it has no effect
        ClusterConfiguration.apiServer.extraArgs.data-dir has no effect: Coracle has no such setting for this component
        ClusterConfiguration.controllerManager.extraArgs.bind-address has no effect: Coracle has no such setting for this component
        ClusterConfiguration.etcd.local has no effect: the data is in the embedded store, or with --stacked-etcd in a member that Coracle configures
        ClusterConfiguration.networking.dnsdomain has no effect: the field is unknown
        InitConfiguration.nodeRegistration.ignorePreflightErrors: numcpu has no effect: `coracle doctor` has no check of that name
        InitConfiguration.skipPhases: preflight has no effect: only the add-ons can be skipped
        InitConfiguration.nodeRegistration.kubeletExtraArgs.network-plugin has no effect: Coracle has no such setting for this component
        InitConfiguration.bootstrapTokens[1] has no effect: `coracle token create` makes further tokens
        InitConfiguration.certificateKey has no effect without --upload-certs"#]].assert_eq(&outcome(Kind::Init, &text, "--node-name=typed"));
}

#[test]
fn translates_join() {
    let worker = format!(
        "{V3} JoinConfiguration
discovery:
  timeout: 5m0s
  bootstrapToken: {{apiServerEndpoint: 'a:6443', token: abcdef.0123456789abcdef, unsafeSkipCAVerification: true}}
nodeRegistration: {{taints: null, kubeletExtraArgs: {{node-labels: 'a=b,c=d'}}}}
"
    );
    expect![[r#"
        join
        --node-labels=a=b,c=d
        a:6443
        --token=abcdef.0123456789abcdef
        --discovery-timeout=5m0s
        --discovery-token-unsafe-skip-ca-verification"#]]
    .assert_eq(&outcome(Kind::Join, &worker, ""));
    let control_plane = format!(
        "{V4} JoinConfiguration
discovery: {{file: {{kubeConfigPath: /a.conf}}, tlsBootstrapToken: abcdef.0123456789abcdef}}
controlPlane: {{localAPIEndpoint: {{advertiseAddress: 192.0.2.2}}}}
---
{V3} ClusterConfiguration
networking: {{serviceSubnet: 10.96.0.0/12}}
apiServer: {{extraArgs: {{event-ttl: 2h}}}}
"
    );
    expect![[r#"
        join --control-plane
        --event-ttl=2h
        --discovery-file=/a.conf
        --tls-bootstrap-token=abcdef.0123456789abcdef
        --apiserver-advertise-address=192.0.2.2
        ClusterConfiguration.networking.serviceSubnet has no effect when joining, because the cluster determines it"#]]
    .assert_eq(&outcome(Kind::Join, &control_plane, ""));
}

#[test]
fn rejects_what_it_cannot_honor() {
    let cluster = |fields: &str| format!("{V4} ClusterConfiguration\n{fields}");
    let kubelet = "---\napiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
    for (kind, text, message) in [
        (Kind::Up, cluster(""), "are for `coracle init` and `coracle join`"),
        (Kind::Join, cluster(""), "has no JoinConfiguration"),
        (Kind::Init, cluster("").replace("beta4", "beta2"), "kubeadm config migrate"),
        (Kind::Init, cluster(&format!("---\n{}", cluster(""))), "two documents of kind"),
        (Kind::Init, cluster("---\na: b"), "document 2 lacks apiVersion or kind"),
        (Kind::Init, cluster("apiServer: {certSANs: a}"), "ClusterConfiguration.apiServer.certSANs: expected a list"),
        (Kind::Init, cluster("apiServer: {extraArgs: {event-ttl: soon}}"), r#"event-ttl: invalid value "soon""#),
        (Kind::Init, cluster("apiServer: {extraArgs: {allow-privileged: 'false'}}"), "is always true"),
        (Kind::Init, cluster(&format!("{kubelet}enableServer: false")), "enableServer=false is not supported"),
    ] {
        let outcome = outcome(kind, &text, "");
        assert!(outcome.starts_with("error: ") && outcome.contains(message), "{text}: {outcome}");
    }
}
