//! The kernel's version, namespaces and seccomp, and this process's capabilities.

use std::path::Path;

use crate::{Check, Finding, read, read_number};

const OLDEST_SUPPORTED: (u32, u32) = (5, 15);
/// `mount_setattr`, which every container needs, appeared in this version.
const OLDEST_WORKING: (u32, u32) = (5, 12);
const NAMESPACES: [&str; 6] = ["mnt", "net", "pid", "ipc", "uts", "cgroup"];
/// Source: `include/uapi/linux/capability.h`.
const CAPABILITIES: [(&str, u32); 2] = [("CAP_NET_ADMIN", 12), ("CAP_SYS_ADMIN", 21)];

#[derive(Debug, Clone, Default)]
pub(crate) struct Kernel {
    release: String,
    is_root: bool,
    effective_capabilities: u64,
    /// Namespace types that the kernel lacks or limits to zero.
    missing_namespaces: Vec<&'static str>,
    seccomp: bool,
    selinux: bool,
}

pub(crate) fn probe() -> Kernel {
    let status = read("/proc/self/status");
    let field = |name: &str| status.lines().find_map(|line| line.strip_prefix(name)).map(str::trim);
    let is_missing = |name: &&str| {
        !Path::new("/proc/self/ns").join(name).exists()
            || read_number(&format!("/proc/sys/user/max_{name}_namespaces")) == Some(0)
    };
    Kernel {
        release: rustix::system::uname().release().to_string_lossy().into_owned(),
        is_root: rustix::process::geteuid().is_root(),
        effective_capabilities: field("CapEff:").and_then(|hex| u64::from_str_radix(hex, 16).ok()).unwrap_or(u64::MAX),
        missing_namespaces: NAMESPACES.into_iter().chain(["user"]).filter(is_missing).collect(),
        seccomp: field("Seccomp_filters:").is_some(),
        selinux: coracle_host::lsm::is_selinux_enabled(),
    }
}

pub(crate) fn check(kernel: &Kernel) -> Vec<Finding> {
    let mut findings = vec![check_privileges(kernel), check_version(&kernel.release)];
    for name in &kernel.missing_namespaces {
        let remedy = format!("raise the sysctl user.max_{name}_namespaces, or use a kernel that has them");
        findings.push(match *name {
            "user" => Check::Kernel.note(format!("no user namespaces, which `hostUsers: false` needs: {remedy}")),
            _ => Check::Kernel.error(format!("no {name} namespaces: {remedy}")),
        });
    }
    if !kernel.seccomp {
        let message = "no seccomp, so pods with a seccomp profile fail: use a kernel with CONFIG_SECCOMP_FILTER";
        findings.push(Check::Kernel.warning(message));
    } else if kernel.missing_namespaces.is_empty() {
        findings.push(Check::Kernel.ok("namespaces and seccomp are available"));
    }
    if kernel.selinux {
        findings.push(Check::Kernel.note(
            "SELinux is on, but containers get no labels, so it does not separate them and pods with `seLinuxOptions` \
             may not start: remove that field; `ausearch -m avc -ts recent` shows what SELinux denies",
        ));
    }
    findings
}

fn check_privileges(kernel: &Kernel) -> Finding {
    if !kernel.is_root {
        return Check::Privileges.error("running pods needs root: use sudo, or --no-node for the control plane alone");
    }
    let missing = CAPABILITIES.iter().filter(|(_, bit)| kernel.effective_capabilities & (1 << bit) == 0);
    let missing: Vec<&str> = missing.map(|(name, _)| *name).collect();
    if missing.is_empty() {
        return Check::Privileges.ok("running as root");
    }
    Check::Privileges.error(format!("root lacks {}: run on the host or in a privileged container", missing.join(", ")))
}

fn check_version(release: &str) -> Finding {
    let (major, minor) = OLDEST_SUPPORTED;
    let remedy = format!("upgrade to Linux {major}.{minor} or later");
    match parse_version(release) {
        Some(version) if version >= OLDEST_SUPPORTED => Check::Kernel.ok(format!("Linux {release}")),
        Some(version) if version < OLDEST_WORKING => {
            Check::Kernel.error(format!("Linux {release} is too old to run pods: {remedy}"))
        }
        _ => Check::Kernel.warning(format!("Linux {release} is not supported: if pods fail, {remedy}")),
    }
}

fn parse_version(release: &str) -> Option<(u32, u32)> {
    let mut numbers = release.split(|character: char| !character.is_ascii_digit()).map(str::parse);
    Some((numbers.next()?.ok()?, numbers.next()?.ok()?))
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn compares_versions_numerically() {
        let releases = ["6.1.0-50-amd64", "5.15.0", "6.12-rc1", "5.14.0-503.el9", "5.4.0", "4.19.0", "unknown"];
        expect![[r#"
            ok      kernel     Linux 6.1.0-50-amd64
            ok      kernel     Linux 5.15.0
            ok      kernel     Linux 6.12-rc1
            warning kernel     Linux 5.14.0-503.el9 is not supported: if pods fail, upgrade to Linux 5.15 or later
            error   kernel     Linux 5.4.0 is too old to run pods: upgrade to Linux 5.15 or later
            error   kernel     Linux 4.19.0 is too old to run pods: upgrade to Linux 5.15 or later
            warning kernel     Linux unknown is not supported: if pods fail, upgrade to Linux 5.15 or later
        "#]]
        .assert_eq(&lines(releases.map(check_version)));
    }

    #[test]
    fn reports_missing_privileges_namespaces_and_seccomp() {
        let container = Kernel {
            release: "6.1.0".to_owned(),
            is_root: true,
            effective_capabilities: 1 << 12,
            missing_namespaces: vec!["net", "user"],
            seccomp: false,
            selinux: false,
        };
        let user = check_privileges(&Kernel::default());
        expect![[r#"
            error   privileges root lacks CAP_SYS_ADMIN: run on the host or in a privileged container
            ok      kernel     Linux 6.1.0
            error   kernel     no net namespaces: raise the sysctl user.max_net_namespaces, or use a kernel that has them
            note    kernel     no user namespaces, which `hostUsers: false` needs: raise the sysctl user.max_user_namespaces, or use a kernel that has them
            warning kernel     no seccomp, so pods with a seccomp profile fail: use a kernel with CONFIG_SECCOMP_FILTER
            error   privileges running pods needs root: use sudo, or --no-node for the control plane alone
        "#]].assert_eq(&lines(check(&container).into_iter().chain([user])));
    }

    #[test]
    fn says_what_selinux_means_for_pods() {
        let mentions = |selinux| lines(check(&Kernel { selinux, ..Kernel::default() })).contains("`seLinuxOptions`");
        assert_eq!([true, false].map(mentions), [true, false]);
    }
}
