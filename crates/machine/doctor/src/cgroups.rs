//! Cgroup controllers and swap.

use std::path::Path;

use rustix::fs::Access;

use crate::{Check, Finding, is_read_only, read};

/// Controllers without which pods fail to start or run without their limits, and their kernel options.
const REQUIRED: [(&str, &str); 3] = [("cpu", "CGROUP_SCHED"), ("memory", "MEMCG"), ("pids", "CGROUP_PIDS")];
/// Where Raspberry Pi OS keeps the kernel command line, since and before Debian 12.
const CMDLINE_FILES: [&str; 2] = ["/boot/firmware/cmdline.txt", "/boot/cmdline.txt"];

#[derive(Debug, Clone, Default)]
pub(crate) struct Cgroups {
    /// 1 or 2; `None` if no hierarchy is mounted.
    version: Option<u8>,
    controllers: Vec<String>,
    read_only: bool,
    /// The root is a container's cgroup v2 that cannot pass its controllers on.
    is_root_stuck: bool,
    /// In a user namespace, the controllers whose limits are skipped.
    skipped: Vec<&'static str>,
    kernel_command_line: String,
    cmdline_file: Option<&'static str>,
    swap_bytes: u64,
}

pub(crate) fn probe() -> Cgroups {
    let mut mounts = coracle_host::cgroup::usable_mounts().unwrap_or_default();
    let found = coracle_host::cgroup::Cgroups::discover().unwrap_or_default();
    let v1 = found.hierarchies();
    if coracle_host::rootless::is_active() {
        // The host's own mounts are still listed.
        mounts.retain(|mount| rustix::fs::access(mount.target.join("cgroup.procs"), Access::WRITE_OK).is_ok());
    }
    let fs_type = if v1.is_empty() { "cgroup2" } else { "cgroup" };
    let mount = mounts.iter().find(|mount| mount.fs_type == fs_type);
    let controllers = match mount {
        Some(mount) if v1.is_empty() => read(mount.target.join("cgroup.controllers")),
        _ => v1.iter().map(|(names, _)| format!("{names},")).collect(),
    };
    Cgroups {
        version: mount.map(|_| if v1.is_empty() { 2 } else { 1 }),
        controllers: controllers.trim().split([' ', ',']).map(str::to_owned).collect(),
        read_only: mount.is_some_and(|mount| is_read_only(&mount.target)),
        is_root_stuck: mount.is_some_and(|mount| is_stuck(&mount.target)),
        skipped: REQUIRED.iter().map(|(name, _)| *name).filter(|name| found.skips(name)).collect(),
        kernel_command_line: read("/proc/cmdline"),
        cmdline_file: CMDLINE_FILES.into_iter().find(|file| Path::new(file).exists()),
        swap_bytes: coracle_host::info::machine().swap,
    }
}

/// Processes of another PID namespace are listed as 0, and cannot be moved to a child.
fn is_stuck(root: &Path) -> bool {
    match read(root.join("cgroup.type")).trim() {
        "" => false,
        "domain" => read(root.join("cgroup.procs")).lines().any(|pid| pid == "0"),
        _ => true,
    }
}

pub(crate) fn check(cgroups: &Cgroups) -> Vec<Finding> {
    let mut findings = check_controllers(cgroups);
    findings.push(match cgroups.swap_bytes >> 20 {
        0 => Check::Swap.ok("swap is off"),
        mib if cgroups.version == Some(2) => {
            Check::Swap.ok(format!("{mib} MiB of swap is on; containers use it only with --swap-behavior LimitedSwap"))
        }
        mib => Check::Swap.note(format!(
            "{mib} MiB of swap is on, and containers without a memory limit can use it: `swapoff -a` prevents that"
        )),
    });
    findings
}

fn check_controllers(cgroups: &Cgroups) -> Vec<Finding> {
    if !cgroups.skipped.is_empty() {
        let names = cgroups.skipped.join(", ");
        let message = format!("limits are not enforced for {names}: this user has no cgroup with those controllers");
        return vec![Check::Cgroups.warning(message)];
    }
    let Some(version) = cgroups.version else {
        return vec![Check::Cgroups.error(
            "no cgroup hierarchy is mounted: run `mount -t cgroup2 none /sys/fs/cgroup`, or replace `ip netns exec NAME`, \
             which hides it, with `nsenter --net=/run/netns/NAME`",
        )];
    };
    if cgroups.read_only {
        let message = "the cgroup hierarchy is read-only: run on the host or in a privileged container";
        return vec![Check::Cgroups.error(message)];
    }
    if cgroups.is_root_stuck {
        let message = "this container's cgroup is threaded, or shared with processes outside: start a new container";
        return vec![Check::Cgroups.error(message)];
    }
    let missing = REQUIRED.iter().filter(|(name, _)| !cgroups.controllers.iter().any(|present| present == name));
    let findings: Vec<Finding> = missing
        .map(|(name, option)| {
            Check::Cgroups.error(format!("the {name} controller is missing: {}", remedy(cgroups, name, option)))
        })
        .collect();
    if findings.is_empty() {
        return vec![Check::Cgroups.ok(format!("cgroup v{version} with the cpu, memory and pids controllers"))];
    }
    findings
}

fn remedy(cgroups: &Cgroups, controller: &str, option: &str) -> String {
    let location = cgroups.cmdline_file.unwrap_or("the kernel command line");
    let disabling = cgroups.kernel_command_line.split_whitespace().find(|argument| {
        argument.strip_prefix("cgroup_disable=").is_some_and(|names| names.split(',').any(|name| name == controller))
    });
    let enable = "`cgroup_enable=memory cgroup_memory=1`";
    match disabling {
        // On a Raspberry Pi, `cgroup_disable` comes from the device tree and can only be overridden.
        _ if controller == "memory" && cgroups.cmdline_file.is_some() => {
            format!("add {enable} to {location} and reboot")
        }
        Some(argument) if controller == "memory" => {
            format!("replace `{argument}` with {enable} in {location} and reboot")
        }
        Some(argument) => format!("remove `{argument}` from {location} and reboot"),
        None if controller == "memory" => format!("add {enable} to {location} and reboot; in a container, delegate it"),
        None => format!("use a kernel with CONFIG_{option}; in a container, delegate it"),
    }
}

#[cfg(test)]
mod tests {
    use expect_test::expect;

    use super::*;
    use crate::lines;

    fn host(controllers: &str, kernel_command_line: &str) -> Cgroups {
        Cgroups {
            version: Some(2),
            controllers: controllers.split(' ').map(str::to_owned).collect(),
            kernel_command_line: kernel_command_line.to_owned(),
            ..Cgroups::default()
        }
    }

    #[test]
    fn names_the_boot_option_of_a_missing_controller() {
        let hosts = [
            Cgroups { cmdline_file: Some(CMDLINE_FILES[0]), ..host("cpuset cpu io pids", "cgroup_disable=memory") },
            host("cpu pids", "quiet cgroup_disable=io,memory\n"),
            host("cpuset pids", "quiet"),
            host("cpu memory", "cgroup_disable=pids"),
        ];
        expect![[r#"
            error   cgroups    the memory controller is missing: add `cgroup_enable=memory cgroup_memory=1` to /boot/firmware/cmdline.txt and reboot
            error   cgroups    the memory controller is missing: replace `cgroup_disable=io,memory` with `cgroup_enable=memory cgroup_memory=1` in the kernel command line and reboot
            error   cgroups    the cpu controller is missing: use a kernel with CONFIG_CGROUP_SCHED; in a container, delegate it
            error   cgroups    the memory controller is missing: add `cgroup_enable=memory cgroup_memory=1` to the kernel command line and reboot; in a container, delegate it
            error   cgroups    the pids controller is missing: remove `cgroup_disable=pids` from the kernel command line and reboot
        "#]].assert_eq(&lines(hosts.iter().flat_map(check_controllers)));
    }

    #[test]
    fn without_root_a_missing_controller_is_a_warning() {
        let undelegated = Cgroups { skipped: vec!["cpu", "memory"], ..Cgroups::default() };
        expect![[r#"
            warning cgroups    limits are not enforced for cpu, memory: this user has no cgroup with those controllers
        "#]]
        .assert_eq(&lines(check_controllers(&undelegated)));
    }

    #[test]
    fn reports_unusable_hierarchies_and_swap() {
        let healthy = host("cpu memory pids", "");
        let hosts = [
            Cgroups::default(),
            Cgroups { read_only: true, ..healthy.clone() },
            Cgroups { is_root_stuck: true, ..healthy.clone() },
        ];
        let swapping =
            [1, 2].map(|version| check(&Cgroups { version: Some(version), swap_bytes: 2 << 30, ..healthy.clone() }));
        let swapping = swapping.into_iter().flatten().filter(|finding| finding.check == Check::Swap);
        expect![[r#"
            error   cgroups    no cgroup hierarchy is mounted: run `mount -t cgroup2 none /sys/fs/cgroup`, or replace `ip netns exec NAME`, which hides it, with `nsenter --net=/run/netns/NAME`
            error   cgroups    the cgroup hierarchy is read-only: run on the host or in a privileged container
            error   cgroups    this container's cgroup is threaded, or shared with processes outside: start a new container
            note    swap       2048 MiB of swap is on, and containers without a memory limit can use it: `swapoff -a` prevents that
            ok      swap       2048 MiB of swap is on; containers use it only with --swap-behavior LimitedSwap
        "#]].assert_eq(&lines(hosts.iter().flat_map(check_controllers).chain(swapping)));
    }
}
