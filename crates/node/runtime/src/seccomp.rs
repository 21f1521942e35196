//! Compiles seccomp profiles to BPF, without libseccomp.
//!
//! `RuntimeDefault` is a built-in profile that behaves like containerd's. `Localhost` loads a profile in the OCI
//! format.

mod compile;
mod default;
pub(crate) mod numbers;
pub(crate) mod oci;
mod profile;

use coracle_cri::SecurityProfile;
use coracle_host::caps::Caps;
use coracle_host::seccomp::Instruction;

use self::numbers::Abi;

/// Maximum size of a profile file.
const PROFILE_BYTES_MAX: u64 = 4 << 20;

/// Compiles the filter for a container with `caps`. Returns `None` for `Unconfined`.
pub(crate) fn filter(profile: &SecurityProfile, caps: Caps) -> Result<Option<Vec<Instruction>>, String> {
    let profiles = match profile {
        SecurityProfile::Unconfined => return Ok(None),
        SecurityProfile::RuntimeDefault => Abi::HOST.iter().map(|abi| default::profile(caps, *abi)).collect(),
        SecurityProfile::Localhost(path) => {
            let failed = |reason: String| format!("cannot load seccomp profile {path:?}: {reason}");
            let text = read(path).map_err(|error| failed(error.to_string()))?;
            profile::parse(&text, Abi::HOST).map_err(failed)?
        }
    };
    compile::compile(&profiles).map(Some)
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
