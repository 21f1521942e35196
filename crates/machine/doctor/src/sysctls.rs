//! IP forwarding and inotify limits.

use crate::{Check, Finding, is_read_only, read_number};

/// Each inotify limit, the kernel's lowest default, and a value that suffices for a full node. Source: kind, "Known issues".
const INOTIFY_LIMITS: [(&str, u64, u64); 2] = [("max_user_instances", 128, 512), ("max_user_watches", 8192, 524_288)];

#[derive(Debug, Clone, Default)]
pub(crate) struct Sysctls {
    forwarding: bool,
    read_only: bool,
    /// In the order of [`INOTIFY_LIMITS`].
    inotify: [Option<u64>; 2],
}

pub(crate) fn probe() -> Sysctls {
    Sysctls {
        forwarding: read_number("/proc/sys/net/ipv4/ip_forward") == Some(1),
        read_only: is_read_only("/proc/sys/net/ipv4"),
        inotify: INOTIFY_LIMITS.map(|(name, ..)| read_number(&format!("/proc/sys/fs/inotify/{name}"))),
    }
}

pub(crate) fn check(sysctls: &Sysctls) -> Vec<Finding> {
    let mut findings = vec![if sysctls.read_only {
        Check::Sysctls.error("/proc/sys is read-only: run on the host or in a privileged container")
    } else if sysctls.forwarding {
        Check::Sysctls.ok("IP forwarding is on")
    } else {
        Check::Sysctls.ok("IP forwarding is off; `up` turns it on and `reset` restores it")
    }];
    for ((name, low, ample), value) in INOTIFY_LIMITS.into_iter().zip(sysctls.inotify) {
        let Some(value) = value.filter(|value| *value < ample) else { continue };
        let message = format!(
            "fs.inotify.{name} is {value}, which many pods can exhaust: run `sysctl -w fs.inotify.{name}={ample}`"
        );
        findings.push(if value < low { Check::Sysctls.warning(message) } else { Check::Sysctls.note(message) });
    }
    findings
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn reports_forwarding_and_low_inotify_limits() {
        let hosts = [
            Sysctls { forwarding: true, read_only: false, inotify: [Some(512), Some(1 << 20)] },
            Sysctls { forwarding: false, read_only: false, inotify: [Some(128), Some(100)] },
            Sysctls { forwarding: true, read_only: true, inotify: [None, None] },
        ];
        expect![[r#"
            ok      sysctls    IP forwarding is on
            ok      sysctls    IP forwarding is off; `up` turns it on and `reset` restores it
            note    sysctls    fs.inotify.max_user_instances is 128, which many pods can exhaust: run `sysctl -w fs.inotify.max_user_instances=512`
            warning sysctls    fs.inotify.max_user_watches is 100, which many pods can exhaust: run `sysctl -w fs.inotify.max_user_watches=524288`
            error   sysctls    /proc/sys is read-only: run on the host or in a privileged container
        "#]].assert_eq(&lines(hosts.iter().flat_map(check)));
    }
}
