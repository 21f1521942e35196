//! The kernel's system calls, namespaces and seccomp, and this process's capabilities.

use std::path::Path;

use coracle_host::mount::{self, Attributes};
use rustix::fs::{CWD, Mode, OFlags, ResolveFlags};
use rustix::io::Errno;

use crate::{Check, Finding, read, read_number};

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
    /// Those that every container needs.
    missing_calls: Vec<&'static str>,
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
        missing_calls: missing_calls(),
    }
}

pub(crate) fn check(kernel: &Kernel) -> Vec<Finding> {
    let mut findings = vec![check_privileges(kernel), check_calls(kernel)];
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
    Check::Privileges.error(format!(
        "root lacks {}: run on the host or in a privileged container, or use --no-node for the control plane alone",
        missing.join(", ")
    ))
}

/// The release number says little: RHEL's kernels keep an old one, and get later features.
fn check_calls(Kernel { release, missing_calls, .. }: &Kernel) -> Finding {
    if missing_calls.is_empty() {
        return Check::Kernel.ok(format!("Linux {release}"));
    }
    let calls = missing_calls.join(", ");
    Check::Kernel
        .error(format!("Linux {release} is too old to run pods, as it lacks {calls}: upgrade to Linux 5.15 or later"))
}

/// Tries the newest system calls of a container's start, with arguments that change nothing.
fn missing_calls() -> Vec<&'static str> {
    let missing = Errno::NOSYS.raw_os_error();
    let is_missing = |error: Option<coracle_host::Error>| error.is_some_and(|error| error.errno() == missing);
    let calls = [
        ("open_tree", is_missing(mount::clone_tree(Path::new(""), false).err())),
        (
            "openat2",
            rustix::fs::openat2(CWD, "", OFlags::PATH, Mode::empty(), ResolveFlags::empty()).err()
                == Some(Errno::NOSYS),
        ),
        ("mount_setattr", is_missing(mount::set_attributes(std::io::stdin(), Attributes::default()).err())),
    ];
    calls.into_iter().filter_map(|(name, is_missing)| is_missing.then_some(name)).collect()
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn judges_a_kernel_by_its_system_calls() {
        let kernel =
            |release: &str, missing_calls| Kernel { release: release.to_owned(), missing_calls, ..Kernel::default() };
        let kernels = [kernel("5.14.0-503.el9", vec![]), kernel("5.10.0", vec!["mount_setattr"])];
        expect![[r#"
            ok      kernel     Linux 5.14.0-503.el9
            error   kernel     Linux 5.10.0 is too old to run pods, as it lacks mount_setattr: upgrade to Linux 5.15 or later
        "#]]
        .assert_eq(&lines(kernels.iter().map(check_calls)));
        assert_eq!(missing_calls(), Vec::<&str>::new());
    }

    #[test]
    fn reports_missing_privileges_namespaces_and_seccomp() {
        let container = Kernel {
            release: "6.1.0".to_owned(),
            is_root: true,
            effective_capabilities: 1 << 12,
            missing_namespaces: vec!["net", "user"],
            seccomp: false,
            missing_calls: Vec::new(),
        };
        let user = check_privileges(&Kernel::default());
        expect![[r#"
            error   privileges root lacks CAP_SYS_ADMIN: run on the host or in a privileged container, or use --no-node for the control plane alone
            ok      kernel     Linux 6.1.0
            error   kernel     no net namespaces: raise the sysctl user.max_net_namespaces, or use a kernel that has them
            note    kernel     no user namespaces, which `hostUsers: false` needs: raise the sysctl user.max_user_namespaces, or use a kernel that has them
            warning kernel     no seccomp, so pods with a seccomp profile fail: use a kernel with CONFIG_SECCOMP_FILTER
            error   privileges running pods needs root: use sudo, or --no-node for the control plane alone
        "#]].assert_eq(&lines(check(&container).into_iter().chain([user])));
    }
}
