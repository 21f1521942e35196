//! Says when a logout will end a cluster in the background.

use std::path::Path;

use coracle_bootstrap::User;

/// Has a file for each user whose service manager outlasts the logins.
const LINGER_DIR: &str = "/var/lib/systemd/linger";

/// What systemd ends a process with.
#[derive(Debug, PartialEq, Eq)]
enum Parent<'a> {
    /// The service manager of the user with this ID.
    Manager(&'a str),
    /// One login.
    Session,
}

/// Returns a warning if systemd will end the process at a logout.
pub(crate) fn warning(pid: u32) -> Option<String> {
    let cgroups = std::fs::read_to_string(format!("/proc/{pid}/cgroup")).ok()?;
    match parent(&cgroups)? {
        Parent::Manager(uid) => {
            let name = User::find(uid).map_or_else(|| uid.to_owned(), |user| user.name);
            let remedy = format!("to keep it running, run `loginctl enable-linger {name}`");
            (!Path::new(LINGER_DIR).join(&name).exists()).then(|| format!("your last logout will end the cluster: {remedy}"))
        }
        Parent::Session => kills_sessions().then(|| {
            "the end of this login will end the cluster, because logind has KillUserProcesses=yes: run it as a service".into()
        }),
    }
}

/// `cgroups` is the text of `/proc/PID/cgroup`. Source: systemd.special(7).
fn parent(cgroups: &str) -> Option<Parent<'_>> {
    let of_systemd = cgroups.lines().filter(|line| line.starts_with("0::") || line.contains(":name=systemd:"));
    of_systemd.flat_map(|line| line.split('/')).find_map(|unit| {
        let uid = unit.strip_prefix("user@").and_then(|rest| rest.strip_suffix(".service"));
        let is_session = unit.starts_with("session-") && unit.ends_with(".scope");
        uid.map(Parent::Manager).or(is_session.then_some(Parent::Session))
    })
}

fn kills_sessions() -> bool {
    let mut busctl = std::process::Command::new("busctl");
    busctl.args([
        "get-property",
        "org.freedesktop.login1",
        "/org/freedesktop/login1",
        "org.freedesktop.login1.Manager",
    ]);
    busctl
        .args(["KillUserProcesses", "--timeout=2"])
        .output()
        .is_ok_and(|output| output.stdout.trim_ascii() == b"b true")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn finds_the_unit_that_a_logout_ends() {
        for (cgroups, expected) in [
            ("0::/user.slice/user-7.slice/user@7.service/app.slice/coracle-1.scope/init\n", Some(Parent::Manager("7"))),
            ("2:pids:/user.slice\n1:name=systemd:/user.slice/user-7.slice/session-c2.scope\n", Some(Parent::Session)),
            ("0::/system.slice/runner.service\n", None),
            ("0::/\n", None),
        ] {
            assert_eq!(parent(cgroups), expected, "{cgroups}");
        }
    }
}
