//! What the host does not give an ordinary user, each with its effect and the command that cures it.

use std::path::Path;

use serde::{Deserialize, Serialize};

use crate::read;

/// What a [`Lack`] is about.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Topic {
    /// Subordinate user and group IDs.
    Ids,
    /// Connections to other machines.
    Network,
    /// A delegated cgroup and its controllers.
    Cgroups,
}

/// Something without which clusters and containers run, but with less.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Lack {
    /// What it is about.
    pub topic: Topic,
    /// What is missing, what follows from that, and the remedy.
    pub message: String,
}

/// The maps and the cgroup of a namespace are fixed.
const START_ANEW: &str = "stop the containers and run `coracle reset --keep-data`";

impl Lack {
    pub(crate) fn ids(cause: &str, remedy: &str) -> Self {
        let message = format!("{cause}, so containers have no user but root, and some images fail: {remedy}");
        Self { topic: Topic::Ids, message }
    }

    pub(crate) fn late_ids() -> Self {
        Self::ids("the running pods or containers were started without subordinate IDs", START_ANEW)
    }

    pub(crate) fn network(cause: &str, remedy: &str) -> Self {
        let effect = "so pods and containers reach neither the host nor other machines";
        Self { topic: Topic::Network, message: format!("{cause}, {effect}: {remedy}") }
    }

    /// `controllers` are those of the hierarchy's root. What is missing there cannot be delegated.
    pub(crate) fn memory_controller(controllers: &str) -> Option<Self> {
        let message = "the kernel's memory controller is off, so memory limits are not enforced: add `cgroup_enable=memory \
            cgroup_memory=1` to the kernel command line (Raspberry Pi: /boot/firmware/cmdline.txt) and reboot";
        let is_off = !controllers.is_empty() && controllers.split(' ').all(|name| name != "memory");
        is_off.then(|| Self { topic: Topic::Cgroups, message: message.to_owned() })
    }

    /// `controllers` are those of the delegated cgroup, if there is one. Returns `None` if all limits can be enforced.
    pub(crate) fn cgroups(host: CgroupHost, controllers: Option<&str>) -> Option<Self> {
        const DELEGATE: &str = "sudo mkdir -p /etc/systemd/system/user@.service.d && printf '[Service]\\nDelegate=yes\\n' | \
            sudo tee /etc/systemd/system/user@.service.d/delegate.conf && sudo systemctl daemon-reload";
        const CHOWN: &str = "sudo sh -c \"cd /sys/fs/cgroup && mkdir -p $USER && chown -R $USER $USER && \
            echo +cpu +memory +pids >cgroup.subtree_control && echo $$ >$USER/cgroup.procs\"";
        let is_missing = |name: &&str| !controllers.unwrap_or_default().split(' ').any(|given| given == *name);
        let missing = ["cpu", "memory", "pids"].into_iter().filter(is_missing).collect::<Vec<_>>().join(", ");
        let remedy = match (host, controllers) {
            _ if missing.is_empty() => return None,
            (CgroupHost::Legacy, _) => "boot with systemd.unified_cgroup_hierarchy=1".to_owned(),
            (CgroupHost::Systemd, Some(_)) => format!("run `{DELEGATE}` and log in again"),
            (CgroupHost::Systemd, None) => {
                "run `sudo loginctl enable-linger $USER`, which needs the package dbus-user-session".to_owned()
            }
            (CgroupHost::Plain, _) => format!("run `{CHOWN}`"),
        };
        let cause = match (host, controllers) {
            (CgroupHost::Legacy, _) => "only cgroup v2 can be delegated to a user",
            (_, None) => "no cgroup is delegated to you",
            (_, Some(_)) => "your cgroup lacks controllers",
        };
        Some(Self {
            topic: Topic::Cgroups,
            message: format!("{cause}, so limits of {missing} are not enforced: {remedy}"),
        })
    }
}

/// What manages the host's cgroups.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum CgroupHost {
    /// The controllers are on cgroup v1.
    Legacy,
    Systemd,
    Plain,
}

/// Returns the remedy for a missing package.
pub(crate) fn install(debian: &str, others: &str) -> String {
    let managers = [
        ("apt", "install", debian),
        ("dnf", "install", others),
        ("zypper", "install", others),
        ("pacman", "-S", others),
    ];
    match managers.into_iter().find(|(name, ..)| Path::new("/usr/bin").join(name).exists()) {
        Some((name, verb, package)) => format!("run `sudo {name} {verb} {package}`"),
        None => format!("install the package {others}"),
    }
}

/// Returns why this host refuses user namespaces, and the remedy, if one of its settings says so.
pub(crate) fn refusal() -> Option<String> {
    let binary = std::env::current_exe().unwrap_or_default();
    explain_refusal(|key| read(Path::new("/proc/sys").join(key.replace('.', "/"))), &binary.to_string_lossy())
}

fn explain_refusal(sysctl: impl Fn(&str) -> String, binary: &str) -> Option<String> {
    for (key, value) in [("user.max_user_namespaces", 15000), ("kernel.unprivileged_userns_clone", 1)] {
        if sysctl(key) == "0" {
            let command = format!("echo {key}={value} | sudo tee /etc/sysctl.d/90-coracle.conf | sudo sysctl -p -");
            return Some(format!("user namespaces are turned off: run `{command}`"));
        }
    }
    (sysctl("kernel.apparmor_restrict_unprivileged_userns") == "1").then(|| {
        // Any other character could end the quotes, or be a pattern to AppArmor. `?` matches one byte.
        let plain =
            |byte: u8| if byte.is_ascii_alphanumeric() || b"/._-+ ".contains(&byte) { byte.into() } else { '?' };
        let path: String = binary.bytes().map(plain).collect();
        let profile = format!("abi <abi/4.0>, profile coracle \"{path}\" flags=(unconfined) {{ userns, }}");
        let command = format!("echo '{profile}' | sudo tee /etc/apparmor.d/coracle | sudo apparmor_parser -r");
        format!("AppArmor restricts user namespaces: run `{command}`")
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_the_setting_that_refuses_namespaces() {
        let explain = |set: &str, value: &str| {
            explain_refusal(|key| if key == set { value.to_owned() } else { String::new() }, "/home/o'b/coracle")
        };
        assert_eq!(explain("kernel.apparmor_restrict_unprivileged_userns", "0"), None);
        let apparmor = explain("kernel.apparmor_restrict_unprivileged_userns", "1").expect("a remedy");
        assert!(
            apparmor.contains(r#"profile coracle "/home/o?b/coracle" flags=(unconfined) { userns, }'"#),
            "{apparmor}"
        );
        for key in ["user.max_user_namespaces", "kernel.unprivileged_userns_clone"] {
            assert!(explain(key, "0").is_some_and(|text| text.contains(&format!("echo {key}=1"))), "{key}");
        }
    }

    #[test]
    fn says_which_limits_are_not_enforced() {
        let message = |host, controllers| Lack::cgroups(host, controllers).map(|lack| lack.message).unwrap_or_default();
        assert_eq!(message(CgroupHost::Systemd, Some("cpuset cpu memory pids")), "");
        let partial = message(CgroupHost::Systemd, Some("cpuset memory pids"));
        assert!(partial.contains("limits of cpu are not enforced") && partial.contains("Delegate=yes"), "{partial}");
        assert!(message(CgroupHost::Systemd, None).contains("enable-linger"));
        assert!(message(CgroupHost::Legacy, None).contains("limits of cpu, memory, pids are not enforced: boot with"));
    }

    #[test]
    fn does_not_blame_delegation_for_a_controller_that_is_off() {
        assert!(Lack::memory_controller("cpuset cpu io pids").is_some_and(|lack| lack.message.contains("cmdline.txt")));
        assert_eq!(["cpu memory pids", ""].map(Lack::memory_controller), [None, None]);
    }
}
