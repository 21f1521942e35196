//! Sections 4.2 and 4.3: the kubelet and the service proxy.

use super::{Outcomes, absent, expect, fail, loopback_only, pass, probed, review};
use crate::facts::{Kubelet, Machine};

const READ_ONLY_PORT: u16 = 10255;

pub(super) fn kubelet(machine: &Machine, kubelet: &Kubelet) -> Outcomes {
    let anonymous = &kubelet.anonymous;
    let unprivileged = &kubelet.unprivileged;
    let answers = |client: &str, code: &u16| format!("the kubelet answers {client} with {code}");
    let has_read_only_port = machine.listeners.iter().any(|socket| socket.port() == READ_ONLY_PORT);
    let named = machine
        .settings
        .chosen_node_name
        .as_ref()
        .map(|name| format!("--node-name is {name}: check that this is intended"));
    vec![
        (
            "4.2.1",
            probed(anonymous, |code| {
                let found = answers("a request without credentials", code);
                expect(*code == 401, &found, &found)
            }),
        ),
        (
            "4.2.2",
            probed(unprivileged, |code| {
                let found = answers("a user without rights to it", code);
                if *code == 200 {
                    review(format!("{found}: check the authorizers and the bindings"))
                } else {
                    pass(found)
                }
            }),
        ),
        (
            "4.2.3",
            probed(unprivileged, |code| {
                expect(
                    *code != 401,
                    "the kubelet authenticates certificates from the cluster's CA",
                    answers("a valid certificate", code),
                )
            }),
        ),
        ("4.2.4", expect(!has_read_only_port, "the kubelet has no read-only port", "port 10255 is open")),
        ("4.2.5", absent("the kubelet has no setting for idle streams")),
        ("4.2.6", absent("the kubelet needs no iptables chains")),
        (
            "4.2.7",
            named.map_or_else(
                || pass(format!("the node has the name that it first took, {}", machine.node_name)),
                review,
            ),
        ),
        ("4.2.8", absent("the kubelet has no setting for the rate of Events; it merges repeated ones")),
        ("4.2.9", probed(anonymous, |_| pass("the kubelet serves a certificate that the cluster's CA verifies"))),
        (
            "4.2.10",
            match machine.is_worker {
                true => pass("the node's client certificate is always rotated"),
                false => absent("the kubelet has no client certificate: it runs in the API server's process"),
            },
        ),
        ("4.2.11", pass("the kubelet's serving certificate is always rotated")),
        ("4.2.12", pass("the kubelet offers only TLS 1.2 and 1.3, with forward secrecy and AEAD ciphers")),
        (
            "4.2.13",
            match machine.settings.pod_pids_max {
                Some(limit) => pass(format!("a pod may have {limit} processes")),
                None => fail("a pod may have up to 90% of the node's processes: set --pod-max-pids"),
            },
        ),
        (
            "4.2.14",
            expect(
                machine.settings.has_seccomp_default,
                "pods get the default seccomp profile",
                "pods get a seccomp profile only if they ask: set --seccomp-default",
            ),
        ),
        (
            "4.3.1",
            loopback_only(
                machine,
                machine.settings.proxy_metrics_port,
                "the proxy serves metrics",
                "set --metrics-bind-address=127.0.0.1:10249",
            ),
        ),
    ]
}
