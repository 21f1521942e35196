//! Refuses to start on a host that the kubelet's settings exclude.

use crate::{Error, Result};

/// Source: kubelet `setupKernelTunables`.
const KERNEL_DEFAULTS: [(&str, &str); 6] = [
    ("vm.overcommit_memory", "1"),
    ("vm.panic_on_oom", "0"),
    ("kernel.panic", "10"),
    ("kernel.panic_on_oops", "1"),
    ("kernel.keys.root_maxkeys", "1000000"),
    ("kernel.keys.root_maxbytes", "25000000"),
];

/// What the operator demands of the host. By default, that is nothing.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct HostDemands {
    /// Source: `failSwapOn`.
    pub no_swap: bool,
    /// Source: `failCgroupV1`.
    pub cgroup_v2: bool,
    /// The kernel has the settings that upstream's kubelet would give it. Source: `protectKernelDefaults`.
    pub kernel_defaults: bool,
}

impl HostDemands {
    /// Checks this host, which has `swap` bytes of swap space. Blocks.
    pub(super) fn check(self, swap: u64) -> Result<()> {
        let is_v1 = coracle_host::cgroup::Cgroups::discover().is_ok_and(|groups| !groups.is_v2());
        let sysctl = |name: &str| std::fs::read_to_string(format!("/proc/sys/{}", name.replace('.', "/"))).ok();
        self.unmet(swap > 0, is_v1, &sysctl).map_or(Ok(()), |message| Err(Error::message(message)))
    }

    fn unmet(self, has_swap: bool, is_v1: bool, sysctl: &dyn Fn(&str) -> Option<String>) -> Option<String> {
        if self.no_swap && has_swap {
            return Some("the host has swap: turn it off, or set --fail-swap-on or failSwapOn to false".to_owned());
        }
        if self.cgroup_v2 && is_v1 {
            return Some(
                "the host has cgroup v1: boot with v2, or set --fail-cgroupv1 or failCgroupV1 to false".to_owned(),
            );
        }

        let demanded = KERNEL_DEFAULTS.iter().filter(|_| self.kernel_defaults);
        let wrong = demanded.filter(|(name, value)| sysctl(name).as_deref().map(str::trim) != Some(value));
        let wrong = Vec::from_iter(wrong.map(|(name, value)| format!("{name}={value}")));
        (!wrong.is_empty()).then(|| {
            format!("--protect-kernel-defaults or protectKernelDefaults needs these sysctls: {}", wrong.join(" "))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_is_demanded_is_checked() {
        let sysctl = |name: &str| {
            let (_, value) = KERNEL_DEFAULTS.iter().find(|(known, _)| *known == name)?;
            Some(if name == "kernel.panic" { "0\n".to_owned() } else { format!("{value}\n") })
        };
        assert_eq!(HostDemands::default().unmet(true, true, &sysctl), None);

        let all = HostDemands { no_swap: true, cgroup_v2: true, kernel_defaults: true };
        for (has_swap, is_v1, text) in
            [(true, false, "has swap"), (false, true, "v1"), (false, false, ": kernel.panic=10")]
        {
            assert!(all.unmet(has_swap, is_v1, &sysctl).is_some_and(|message| message.contains(text)), "{text}");
        }
    }
}
