//! Compiles seccomp profiles to BPF, without libseccomp.
//!
//! `RuntimeDefault` is a built-in profile that behaves like containerd's. `Localhost` loads a profile in the format
//! of OCI or of Docker.

mod compile;
mod default;
mod docker;
pub(crate) mod numbers;
pub(crate) mod oci;
mod profile;

use coracle_cri::SecurityProfile;
use coracle_host::caps::Caps;
use coracle_host::seccomp::Instruction;

use self::docker::{Converted, Target};
use self::numbers::Abi;

/// Maximum size of a profile file.
const PROFILE_BYTES_MAX: u64 = 4 << 20;

/// A compiled profile.
pub(crate) struct Filter {
    pub program: Vec<Instruction>,
    /// Whether the kernel logs the calls that the program does not allow.
    pub logs: bool,
}

/// Compiles the filter for a container with `caps`. Returns `None` for `Unconfined`.
pub(crate) fn filter(profile: &SecurityProfile, caps: Caps) -> Result<Option<Filter>, String> {
    let mut logs = false;
    let profiles = match profile {
        SecurityProfile::Unconfined => return Ok(None),
        SecurityProfile::RuntimeDefault => Abi::HOST.iter().map(|abi| default::profile(caps, *abi)).collect(),
        SecurityProfile::Localhost(path) => {
            let converted = load(path, caps)?;
            for key in &converted.unknown_keys {
                tracing::warn!(object = path, key, "ignoring an unknown key in a seccomp profile");
            }
            logs = converted.logs;
            profile::parse(converted.json.as_bytes(), Abi::HOST).map_err(|reason| load_failed(path, &reason))?
        }
    };
    Ok(Some(Filter { program: compile::compile(&profiles)?, logs }))
}

/// Returns a warning for each unknown key of a profile. An invalid profile has none: it fails the container's start.
#[must_use]
pub fn warnings(path: &str) -> Vec<String> {
    let keys = load(path, Caps::default()).into_iter().flat_map(|converted| converted.unknown_keys);
    keys.map(|key| format!("the key {key} of the seccomp profile has no effect")).collect()
}

/// Returns why the keys of a profile are refused. A file that is no JSON object is not taken for a profile.
pub(crate) fn refusal(path: &str) -> Option<String> {
    let document = coracle_json::from_slice::<coracle_json::Value>(&read(path).ok()?).ok()?;
    if document.is_object() { load(path, Caps::default()).err() } else { None }
}

/// Returns whether `text` is a profile that compiles for a container without capabilities.
pub fn is_valid_profile(text: &[u8]) -> bool {
    let converted = Target::on_host(Caps::default()).and_then(|target| docker::convert(text, &target));
    let profiles = converted.and_then(|converted| profile::parse(converted.json.as_bytes(), Abi::HOST));
    profiles.and_then(|profiles| compile::compile(&profiles)).is_ok()
}

fn load(path: &str, caps: Caps) -> Result<Converted, String> {
    let text = read(path).map_err(|error| load_failed(path, &error.to_string()))?;
    Target::on_host(caps)
        .and_then(|target| docker::convert(&text, &target))
        .map_err(|reason| load_failed(path, &reason))
}

fn load_failed(path: &str, reason: &str) -> String {
    format!("cannot load seccomp profile {path:?}: {reason}")
}

fn read(path: &str) -> coracle_host::Result<Vec<u8>> {
    use std::io::Read;

    use coracle_host::Context;
    let operation = || format!("open {path}");
    let mut text = Vec::new();
    let file = std::fs::File::open(path).context(operation)?;
    file.take(PROFILE_BYTES_MAX).read_to_end(&mut text).context(operation)?;
    // What is no text is left for the JSON parser to report.
    Ok(coracle_api_meta::text::decode(text.clone()).map_or(text, String::into_bytes))
}

/// The result of a filter for a system call.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Action {
    Allow,
    Errno(u16),
    Kill,
    KillThread,
    Trap,
    Log,
    Trace(u16),
}

/// How an argument is compared.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
enum Compare {
    Equal(u64),
    NotEqual(u64),
    /// Mask, then value.
    Masked(u64, u64),
    Greater(u64),
    GreaterOrEqual(u64),
    Less(u64),
    LessOrEqual(u64),
}

/// A condition on one argument, by its index from 0.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
struct Condition {
    argument: u8,
    compare: Compare,
}

/// An action for a system call when all conditions hold.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Rule {
    number: u32,
    conditions: Vec<Condition>,
    action: Action,
}

/// The rules of one ABI. The first matching rule applies.
#[derive(Debug, Clone, PartialEq, Eq)]
struct Profile {
    abi: Abi,
    default: Action,
    rules: Vec<Rule>,
}
