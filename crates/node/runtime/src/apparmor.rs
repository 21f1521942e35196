//! Selects the AppArmor profile of a container and loads the default profile.
//!
//! Source: containerd `internal/cri/server` `generateApparmorSpecOpts`, `contrib/apparmor`.

use std::io::Write as _;
use std::path::Path;
use std::process::{Command, Stdio};
use std::sync::{Mutex, PoisonError};

use coracle_api_meta::fnv;
use coracle_cri::{ContainerSecurityContext, Error, Result, SecurityProfile};
use coracle_host::lsm;

use crate::runtime::internal;

const PARSER_PATHS: [&str; 2] = ["/sbin/apparmor_parser", "/usr/sbin/apparmor_parser"];
/// Pinning this feature set keeps newer parsers from denying what the profile does not mention.
const ABI_FILE: &str = "/etc/apparmor.d/abi/3.0";
const PROFILES_FILE: &str = "/sys/kernel/security/apparmor/profiles";
const DEFAULT_PROFILE: &str = include_str!("apparmor/default.profile");

/// Returns the name of the profile that confines the container, loading the default profile if necessary.
pub(crate) fn profile_for(context: &ContainerSecurityContext, instance: &str) -> Result<Option<String>> {
    let support = if lsm::is_apparmor_enabled() {
        parser().ok_or("apparmor_parser is not installed")
    } else if coracle_host::rootless::is_active() {
        Err("profiles cannot be loaded without root")
    } else {
        Err("the kernel has it disabled")
    };
    match (select(context, support.map(drop))?, support) {
        (SecurityProfile::RuntimeDefault, Ok(parser)) => ensure_default_profile(parser, instance).map(Some),
        (SecurityProfile::Localhost(name), _) if is_loaded(&name)? => Ok(Some(name)),
        (SecurityProfile::Localhost(name), _) => Err(Error::NotFound(format!("apparmor profile not found {name}"))),
        _ => Ok(None),
    }
}

/// Returns the name of an instance's default profile, or `None` if AppArmor confines no container on this host.
#[must_use]
pub fn default_apparmor_profile(instance: &str) -> Option<String> {
    (lsm::is_apparmor_enabled() && parser().is_some()).then(|| default_profile_name(instance))
}

/// Replaces a default profile that another release has loaded, which also applies to the running containers. Blocks.
pub(crate) fn refresh_default_profile(instance: &str) -> Result<()> {
    match parser().filter(|_| lsm::is_apparmor_enabled()) {
        Some(parser) if is_loaded(&default_profile_name(instance))? => {
            ensure_default_profile(parser, instance).map(drop)
        }
        _ => Ok(()),
    }
}

fn parser() -> Option<&'static str> {
    PARSER_PATHS.into_iter().find(|path| Path::new(path).exists())
}

/// A stacked label such as `a//&b` needs each of its profiles.
fn is_loaded(label: &str) -> Result<bool> {
    for name in label.split("//&") {
        if !lsm::is_apparmor_profile_loaded(name).map_err(internal)? {
            return Ok(false);
        }
    }
    Ok(true)
}

/// `support` says why the host cannot use AppArmor.
fn select(context: &ContainerSecurityContext, support: std::result::Result<(), &str>) -> Result<SecurityProfile> {
    match (&context.apparmor, support) {
        (Some(SecurityProfile::Unconfined), _) | (None, Err(_)) => Ok(SecurityProfile::Unconfined),
        (Some(_), Err(reason)) => Err(Error::FailedPrecondition(format!("apparmor is not supported: {reason}"))),
        (Some(profile @ SecurityProfile::Localhost(_)), Ok(())) => Ok(profile.clone()),
        _ if context.privileged => Ok(SecurityProfile::Unconfined),
        _ => Ok(SecurityProfile::RuntimeDefault),
    }
}

/// Each cluster has its own profile, so that resetting one does not unconfine the containers of another.
fn default_profile_name(instance: &str) -> String {
    format!("{instance}-default")
}

fn ensure_default_profile(parser: &str, instance: &str) -> Result<String> {
    // Compiling a profile is slow; containers that start together wait for one parser.
    static LOADING: Mutex<()> = Mutex::new(());
    let _guard = LOADING.lock().unwrap_or_else(PoisonError::into_inner);
    let name = default_profile_name(instance);
    // The kernel does not return a profile's text, so the name of a child profile says which one it has.
    let revision = format!("revision-{:08x}", fnv::hash32(&[DEFAULT_PROFILE.as_bytes()]));
    if is_loaded(&format!("{name}//{revision}"))? {
        return Ok(name);
    }

    let abi = if Path::new(ABI_FILE).exists() { "abi <abi/3.0>,\n" } else { "" };
    let text = DEFAULT_PROFILE.replace("{NAME}", &name).replace("{REVISION}", &revision);
    load(parser, &format!("{abi}{text}"))
        .map_err(|error| internal(format!("failed to load AppArmor profile {name:?}: {error}")))?;

    // A replaced profile keeps its children, which would mislead the release that loaded them after a downgrade.
    let loaded = std::fs::read_to_string(PROFILES_FILE).map_err(internal)?;
    let prefix = format!("{name}//revision-");
    let children = loaded.lines().filter_map(|line| line.split(' ').next()).filter(|child| child.starts_with(&prefix));
    for child in children.filter(|child| !child.ends_with(&revision)) {
        // Another process may be doing the same.
        lsm::remove_apparmor_profile(child).ok();
    }
    Ok(name)
}

fn load(parser: &str, profile: &str) -> std::io::Result<()> {
    let mut command = Command::new(parser);
    command.args(["--replace", "--skip-cache"]).stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::piped());
    let mut child = command.spawn()?;
    let written = child.stdin.take().map_or(Ok(()), |mut stdin| stdin.write_all(profile.as_bytes()));
    let output = child.wait_with_output()?;
    if output.status.success() {
        return written;
    }
    Err(std::io::Error::other(String::from_utf8_lossy(&output.stderr).trim().to_owned()))
}

/// Unloads the default profile. No container may be running.
pub(crate) fn remove_default_profile(instance: &str) -> coracle_host::Result<()> {
    lsm::remove_apparmor_profile(&default_profile_name(instance))
}

#[cfg(test)]
mod tests {
    use SecurityProfile::{Localhost, RuntimeDefault, Unconfined};

    use super::*;

    #[test]
    fn selects_profiles_as_containerd_does() {
        let custom = || Localhost("custom".into());
        let select_all = |privileged: bool, support| {
            [None, Some(RuntimeDefault), Some(custom()), Some(Unconfined)].map(|apparmor| {
                select(&ContainerSecurityContext { apparmor, privileged, ..Default::default() }, support).ok()
            })
        };
        assert_eq!(select_all(false, Ok(())), [RuntimeDefault, RuntimeDefault, custom(), Unconfined].map(Some));
        assert_eq!(select_all(true, Ok(())), [Unconfined, Unconfined, custom(), Unconfined].map(Some));
        assert_eq!(select_all(false, Err("no parser")), [Some(Unconfined), None, None, Some(Unconfined)]);
    }
}
