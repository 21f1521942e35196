//! Sections 1.2 to 3: the API server, the controllers, the scheduler, etcd, authentication and the audit log.

use coracle_api_meta::ObjectExt as _;
use coracle_json::Value;

use super::{Outcome, Outcomes, absent, expect, fail, loopback_only, pass, probed, review};
use crate::Settings;
use crate::facts::{Api, Machine};

pub(super) fn all(machine: &Machine, api: &Api) -> Outcomes {
    let settings = &machine.settings;
    [
        access(machine, api),
        admission(machine),
        audit(machine),
        serving(machine, api),
        components(machine, api),
        etcd(machine),
        users(settings),
    ]
    .concat()
}

fn access(machine: &Machine, api: &Api) -> Outcomes {
    let settings = &machine.settings;
    let mode = |name: &str, is_on: &bool| {
        expect(
            *is_on,
            format!("the {name} authorizer decides"),
            format!("no request is decided by {name}: put it first in --authorization-mode"),
        )
    };
    vec![
        (
            "1.2.1",
            probed(&api.anonymous, |code| {
                let unmet = format!(
                    "an anonymous request gets {code}: set --anonymous-auth=false once no machine needs to join"
                );
                expect(*code == 401, "an anonymous request gets 401", unmet)
            }),
        ),
        (
            "1.2.2",
            expect(
                !settings.has_static_tokens,
                "no static tokens",
                "static tokens never expire: remove --token-auth-file",
            ),
        ),
        (
            "1.2.4",
            match machine.kubelet_port {
                Some(_) => probed(&api.kubelet, |code| {
                    expect(
                        *code == 200,
                        "the API server is authenticated by the kubelet",
                        format!("the kubelet answers the API server with {code}"),
                    )
                }),
                None => pass("the API server always sends kubelets its client certificate"),
            },
        ),
        (
            "1.2.5",
            match api.is_init || settings.has_kubelet_ca {
                true => pass("the certificates of all kubelets are verified"),
                false => review(
                    "Coracle's kubelets are verified, others are not: set --kubelet-certificate-authority if you add any",
                ),
            },
        ),
        (
            "1.2.6",
            probed(&api.allows_stranger, |allowed| {
                expect(
                    !allowed,
                    "a user without bindings may not delete Nodes",
                    "any user may delete Nodes: remove AlwaysAllow from --authorization-mode",
                )
            }),
        ),
        ("1.2.7", probed(&api.has_node_authorizer, |is_on| mode("Node", is_on))),
        ("1.2.8", probed(&api.has_rbac, |is_on| mode("RBAC", is_on))),
    ]
}

fn admission(machine: &Machine) -> Outcomes {
    let on = |name: &str| {
        expect(
            machine.has_plugin(name),
            format!("{name} is on"),
            format!("{name} is off: add it to --enable-admission-plugins"),
        )
    };
    vec![
        ("1.2.3", on("DenyServiceExternalIPs")),
        ("1.2.9", on("EventRateLimit")),
        (
            "1.2.10",
            expect(
                !machine.has_plugin("AlwaysAdmit"),
                "AlwaysAdmit is off",
                "AlwaysAdmit is on: remove it from the admission plugins",
            ),
        ),
        ("1.2.11", on("AlwaysPullImages")),
        ("1.2.12", on("ServiceAccount")),
        ("1.2.13", on("NamespaceLifecycle")),
        ("1.2.14", on("NodeRestriction")),
        (
            "5.5.1",
            if machine.has_plugin("ImagePolicyWebhook") {
                on("ImagePolicyWebhook")
            } else {
                review("ImagePolicyWebhook is off: check how the origin of images is verified")
            },
        ),
    ]
}

fn audit(machine: &Machine) -> Outcomes {
    let settings = &machine.settings;
    // 0 is no limit.
    let at_least = |flag: &str, limit: u64, wanted: u64, unit: &str| match limit {
        0 => pass(format!("the audit log has no limit in {unit}")),
        value => expect(
            value >= wanted,
            format!("--{flag} is {value}"),
            format!("the audit log is limited to {value} {unit}: set --{flag}={wanted}"),
        ),
    };
    let policy = settings.audit_policy.as_deref();
    vec![
        (
            "1.2.16",
            match settings.audit_log.as_deref() {
                Some("/dev/null") => fail("the audit log is discarded: remove --audit-log-path"),
                path => {
                    pass(format!("the audit log goes to {}", path.unwrap_or("audit/audit.log in the data directory")))
                }
            },
        ),
        ("1.2.17", at_least("audit-log-maxage", settings.audit_days_max, 30, "days")),
        ("1.2.18", at_least("audit-log-maxbackup", settings.audit_files_max, 10, "rotated files")),
        ("1.2.19", at_least("audit-log-maxsize", settings.audit_megabytes_max, 100, "MB a file")),
        ("3.2.1", audited(machine)),
        (
            "3.2.2",
            review(format!(
                "check that {} covers Secrets, changes to workloads, exec and proxy",
                policy.unwrap_or("the default policy, which logs only metadata,")
            )),
        ),
    ]
}

fn serving(machine: &Machine, api: &Api) -> Outcomes {
    let settings = &machine.settings;
    let encrypted = |met: &dyn Fn(&str) -> bool| {
        probed(&api.secrets_provider, |provider| match (provider.as_deref(), &settings.encryption_config) {
            (None | Some("aesgcm"), None) => pass("Secrets are encrypted at rest with pki/encryption.key"),
            (None, Some(_)) => review("not checked: the running release does not say how it encrypts Secrets"),
            (Some(name), _) => {
                let found = format!("the API server stores Secrets with {name}");
                let remedy =
                    "put kms, secretbox or aescbc first in --encryption-provider-config, and see `coracle status`";
                expect(met(name), &found, format!("{found}: {remedy}"))
            }
        })
    };
    vec![
        (
            "1.2.15",
            probed(&api.profiles, |code| {
                expect(
                    *code != 200,
                    "/debug/pprof is off",
                    "/debug/pprof is served, though without profiles: set --profiling=false",
                )
            }),
        ),
        (
            "1.2.20",
            match &settings.chosen_request_timeout {
                None => pass("requests time out after 1m"),
                Some(timeout) => review(format!("requests time out after {timeout}: check that this is intended")),
            },
        ),
        ("1.2.21", pass("the tokens of deleted service accounts are always rejected")),
        ("1.2.22", signing_key(machine)),
        ("1.2.24", pass("the API server serves TLS with a certificate that its kubeconfig verifies")),
        ("1.2.25", pass("the API server authenticates the administrator's client certificate")),
        ("1.2.27", encrypted(&|name| name != "identity")),
        ("1.2.28", encrypted(&|name| matches!(name, "kms" | "secretbox" | "aescbc"))),
        ("1.2.29", pass("the API server offers only TLS 1.2 and 1.3, with forward secrecy and AEAD ciphers")),
        (
            "1.2.30",
            expect(
                !settings.extends_tokens,
                "pods' tokens expire when they say",
                "pods' tokens are valid for a year: set --service-account-extend-token-expiration=false",
            ),
        ),
    ]
}

fn components(machine: &Machine, api: &Api) -> Outcomes {
    let settings = &machine.settings;
    let port = |flag: &str, port: Option<u16>, what: &str| {
        loopback_only(machine, port.unwrap_or(0), what, &format!("set --{flag}=0"))
    };
    let controllers = vec![
        ("1.3.1", finished_pods(settings)),
        ("1.3.2", pass("the controllers serve no profiles")),
        (
            "1.3.3",
            probed(&api.has_controller_accounts, |has| {
                expect(
                    *has,
                    "each controller acts as its own service account",
                    "RBAC does not limit the controllers' service accounts",
                )
            }),
        ),
        ("1.3.4", pass("the controllers sign tokens with the API server's key")),
        (
            "1.3.5",
            probed(&api.publishes_ca, |has| {
                expect(
                    *has,
                    "kube-root-ca.crt holds the cluster's CA",
                    "kube-root-ca.crt differs from the cluster's CA",
                )
            }),
        ),
        ("1.3.6", pass("kubelets' serving certificates are always renewed")),
        ("1.3.7", port("controller-manager-secure-port", settings.controllers_port, "the controllers serve metrics")),
    ];
    let scheduler = vec![
        ("1.4.1", pass("the scheduler serves no profiles")),
        ("1.4.2", port("scheduler-secure-port", settings.scheduler_port, "the scheduler serves metrics")),
    ];
    let unless = |flag: &str, port: Option<u16>, outcomes: Outcomes| match port {
        None => outcomes.into_iter().map(|(id, _)| (id, absent(format!("it runs elsewhere, with --{flag}")))).collect(),
        Some(_) => outcomes,
    };
    [
        unless("no-controllers", settings.controllers_port, controllers),
        unless("no-scheduler", settings.scheduler_port, scheduler),
    ]
    .concat()
}

fn audited(machine: &Machine) -> Outcome {
    let Some(policy) = &machine.audit_policy else { return pass("requests are audited by the default policy") };
    let path = machine.settings.audit_policy.as_deref().unwrap_or_default();
    probed(policy, |policy| {
        // The first rule that matches a request decides.
        let selectors = ["users", "userGroups", "verbs", "resources", "namespaces", "nonResourceURLs"];
        let matches_all = |rule: &Value| selectors.iter().all(|field| rule[*field].items().is_empty());
        let decisive = policy["rules"].items().iter().find(|rule| rule["level"] != "None" || matches_all(rule));
        expect(
            decisive.is_some_and(|rule| rule["level"] != "None"),
            format!("requests are audited by {path}"),
            format!("{path} logs no request: give a rule another level than None"),
        )
    })
}

fn signing_key(machine: &Machine) -> Outcome {
    let name = machine.settings.signing_key.as_deref().unwrap_or("pki/sa.key");
    match &machine.reused_signing_key {
        None => pass(format!("tokens are signed with a key of their own, {name}")),
        Some(other) => {
            fail(format!("tokens are signed with the key in {}: give them a key of their own", other.display()))
        }
    }
}

fn finished_pods(settings: &Settings) -> Outcome {
    match settings.finished_pods_max {
        _ if !settings.collects_pods => fail("finished pods are never deleted: add podgc to --controllers"),
        Some(..=0) => fail("finished pods are never deleted: set --terminated-pod-gc-threshold above 0"),
        Some(count) => pass(format!("finished pods are deleted beyond {count}")),
        None => pass("finished pods are deleted beyond upstream's default of 12500"),
    }
}

fn etcd(machine: &Machine) -> Outcomes {
    let Some(etcd) = &machine.etcd else {
        let ids = ["1.2.23", "1.2.26", "2.1", "2.2", "2.3", "2.4", "2.5", "2.6", "2.7"];
        return ids.map(|id| (id, absent("there is no etcd: the store is embedded and has no port"))).into();
    };
    let member = |names: &[&str], should_be_set: bool| -> Outcome {
        let Some(flags) = &machine.etcd_flags else { return review("etcd runs elsewhere: check it there") };
        probed(flags, |flags| {
            let is_set = names.iter().all(|name| flags.get(name).is_some_and(|value| value != "false"));
            let found = format!("etcd runs {} --{}", if is_set { "with" } else { "without" }, names.join(" and --"));
            expect(is_set == should_be_set, &found, &found)
        })
    };
    let is_tls = etcd.servers.iter().all(|url| url.starts_with("https://"));
    vec![
        (
            "1.2.23",
            expect(
                is_tls && etcd.cert_file.is_some(),
                "the API server has a client certificate for etcd",
                "set --etcd-certfile and --etcd-keyfile, and use https",
            ),
        ),
        (
            "1.2.26",
            expect(
                is_tls && etcd.ca_file.is_some(),
                "the API server verifies etcd against a CA",
                "set --etcd-cafile, and use https",
            ),
        ),
        ("2.1", member(&["cert-file", "key-file"], true)),
        ("2.2", member(&["client-cert-auth"], true)),
        ("2.3", member(&["auto-tls"], false)),
        ("2.4", member(&["peer-cert-file", "peer-key-file"], true)),
        ("2.5", member(&["peer-client-cert-auth"], true)),
        ("2.6", member(&["peer-auto-tls"], false)),
        (
            "2.7",
            expect(
                etcd.ca_file.is_some() && !machine.etcd_shares_ca,
                "etcd has a CA of its own",
                "etcd has no CA of its own: give it one",
            ),
        ),
    ]
}

fn users(settings: &Settings) -> Outcomes {
    let provider = settings.identity_provider_flag;
    let state = provider.map_or_else(|| "no identity provider is set".to_owned(), |flag| format!("--{flag} is set"));
    let kinds = [("3.1.1", "client certificates"), ("3.1.2", "service account tokens"), ("3.1.3", "bootstrap tokens")];
    kinds.map(|(id, kind)| (id, review(format!("{state}: check that people do not use {kind}")))).into()
}
