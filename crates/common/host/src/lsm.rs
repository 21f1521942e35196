//! Linux security modules: AppArmor and SELinux.

use std::io::Write;
use std::path::Path;

use crate::{Context, Result};

const APPARMOR_DIR: &str = "/sys/kernel/security/apparmor";

/// Returns whether the kernel enforces AppArmor, and this process may manage profiles. Source: runc
/// `libcontainer/apparmor` `isEnabled`.
#[must_use]
pub fn is_apparmor_enabled() -> bool {
    let enabled = std::fs::read("/sys/module/apparmor/parameters/enabled").is_ok_and(|text| text.starts_with(b"Y"));
    enabled && Path::new(APPARMOR_DIR).exists() && !crate::rootless::is_active()
}

/// Returns whether SELinux is enabled, in enforcing or permissive mode.
#[must_use]
pub fn is_selinux_enabled() -> bool {
    // Until a policy is loaded, every process has the label `kernel`.
    let has_policy = || std::fs::read("/proc/self/attr/current").is_ok_and(|label| !label.starts_with(b"kernel"));
    Path::new("/sys/fs/selinux/enforce").exists() && has_policy()
}

/// Returns whether the kernel has an AppArmor profile of this name.
pub fn is_apparmor_profile_loaded(name: &str) -> Result<bool> {
    let profiles = std::fs::read(Path::new(APPARMOR_DIR).join("profiles"));
    let profiles = profiles.context(|| "list AppArmor profiles".to_owned())?;
    Ok(String::from_utf8_lossy(&profiles).lines().any(|line| without_mode(line) == name))
}

/// Unloads an AppArmor profile. Succeeds if it is not loaded.
pub fn remove_apparmor_profile(name: &str) -> Result<()> {
    if !is_apparmor_enabled() || !is_apparmor_profile_loaded(name)? {
        return Ok(());
    }
    write(&Path::new(APPARMOR_DIR).join(".remove"), name).context(|| format!("unload AppArmor profile {name:?}"))
}

/// Confines the next program that the calling thread, or a process forked from it, executes.
pub fn set_apparmor_profile_on_exec(name: &str) -> Result<()> {
    crate::procfs::write(Path::new("/proc/thread-self/attr/apparmor/exec"), &format!("exec {name}"))
        .context(|| format!("apply AppArmor profile {name:?}"))
}

/// Strips the mode from `name (enforce)`.
fn without_mode(label: &str) -> &str {
    label.rsplit_once(" (").map_or(label, |(name, _)| name)
}

fn write(path: &Path, text: &str) -> std::io::Result<()> {
    std::fs::File::options().write(true).open(path)?.write_all(text.as_bytes())
}
