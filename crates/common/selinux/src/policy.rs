//! Finds the container policy of the host, and asks the kernel whether this process can use it.

use std::io::{Read as _, Write as _};
use std::path::Path;

use crate::{Error, Labels, Result};

const SELINUX_FS: &str = "/sys/fs/selinux";
/// From the package `container-selinux`. It takes precedence over the policy's own `lxc_contexts`.
const PACKAGE_CONTEXTS: &str = "/usr/share/containers/selinux/contexts";

/// Why containers cannot be confined.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum Unusable {
    /// SELinux is off, or has no policy.
    #[error("SELinux is not enabled on this host")]
    Disabled,
    /// Coracle runs in an ordinary user's namespaces.
    #[error("it needs root")]
    Rootless,
    /// The policy does not name or define the labels of containers.
    #[error("the host's policy has no container module (on Fedora and RHEL, install container-selinux)")]
    NoModule,
    /// The policy does not let a process with this label start a container.
    #[error("the host's policy does not let {0} start containers (docs/guides/selinux.md has the rules)")]
    NoTransition(String),
}

/// Returns the labels of containers, with the level that all share, if this process may start such containers.
pub fn load() -> std::result::Result<Labels, Unusable> {
    if !crate::is_enabled() {
        return Err(Unusable::Disabled);
    }
    if coracle_host::rootless::is_active() {
        return Err(Unusable::Rootless);
    }

    let mut labels = contexts().filter(|labels| check(labels).is_ok()).ok_or(Unusable::NoModule)?;
    let own = read("/proc/self/attr/current");
    let own = own.trim_end_matches(['\0', '\n']);
    if !labels.process.as_ref().is_some_and(|label| may_transition(own, label)) {
        return Err(Unusable::NoTransition(own.to_owned()));
    }
    labels.privileged.take_if(|label| !may_transition(own, label));
    Ok(labels)
}

/// Returns the labels that the policy's files name, whichever process starts the containers.
#[must_use]
pub fn contexts() -> Option<Labels> {
    let config = read("/etc/selinux/config");
    let of_policy = format!("/etc/selinux/{}/contexts/lxc_contexts", policy_name(&config));
    [PACKAGE_CONTEXTS, &of_policy].into_iter().find_map(|path| Labels::parse(&read(path)))
}

/// Fails if the loaded policy rejects one of the labels.
pub fn check(labels: &Labels) -> Result<()> {
    let mut all = labels.process.iter().chain([&labels.file, &labels.image]);
    all.find(|label| ask("context", label).is_none()).map_or(Ok(()), |label| Err(Error::UnknownLabel(label.clone())))
}

fn policy_name(config: &str) -> &str {
    let name = config.lines().rev().find_map(|line| line.trim().strip_prefix("SELINUXTYPE="));
    name.map_or("targeted", |name| name.trim().trim_matches('"'))
}

/// Source: libselinux `security_compute_av`.
fn may_transition(from: &str, to: &str) -> bool {
    let number = |name: &str| read(&format!("{SELINUX_FS}/class/process/{name}")).trim().parse::<u32>().ok();
    let is_allowed = || {
        let response = ask("access", &format!("{from} {to} {}", number("index")?))?;
        let allowed = u32::from_str_radix(response.split(' ').next()?, 16).ok()?;
        // Permissions count from 1.
        Some(allowed.checked_shr(number("perms/transition")?.checked_sub(1)?)? & 1 == 1)
    };
    is_allowed().unwrap_or(false)
}

/// Writes a request to a file of selinuxfs, and reads the response.
fn ask(file: &str, request: &str) -> Option<String> {
    let mut file = std::fs::File::options().read(true).write(true).open(Path::new(SELINUX_FS).join(file)).ok()?;
    // The kernel takes one write, and returns the length of the response.
    let _ = file.write(request.as_bytes()).ok()?;
    let mut response = String::new();
    file.read_to_string(&mut response).ok()?;
    Some(response)
}

/// A missing file is empty.
fn read(path: &str) -> String {
    std::fs::read_to_string(path).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_configuration_names_the_policy() {
        assert_eq!(policy_name("# SELINUXTYPE= can be mls\nSELINUX=enforcing\nSELINUXTYPE=default \n"), "default");
        assert_eq!(policy_name(""), "targeted");
    }
}
