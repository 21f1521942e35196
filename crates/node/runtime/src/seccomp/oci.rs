//! Profiles in the format of `config.json`, for OCI runtimes.

use coracle_cri::SecurityProfile;
use coracle_host::caps::Caps;
use coracle_json::json;

use super::default::{CLONE_NAMESPACES, ENOSYS, FORBIDDEN_FAMILIES, PERSONALITIES, allowed_names};
use super::numbers::Abi;

/// One more than the highest address family. Source: linux/socket.h `AF_MAX`.
const FAMILIES: u64 = 46;

/// Returns the profile as JSON, or `None` for `Unconfined`.
pub(crate) fn profile(profile: &SecurityProfile, caps: Caps) -> Result<Option<String>, String> {
    match profile {
        SecurityProfile::Unconfined => Ok(None),
        SecurityProfile::RuntimeDefault => Ok(Some(default_profile(caps))),
        SecurityProfile::Localhost(path) => Ok(Some(super::load(path, caps)?.json)),
    }
}

fn default_profile(caps: Caps) -> String {
    let allow = |name: &str, op: &str, value: u64| json!({"names": [name], "action": "SCMP_ACT_ALLOW", "args": [{"index": 0, "op": op, "value": value}]});
    let mut rules = vec![json!({"names": allowed_names(caps), "action": "SCMP_ACT_ALLOW"})];
    rules.extend(PERSONALITIES.map(|value| allow("personality", "SCMP_CMP_EQ", value)));
    // The format cannot require several conditions of one argument.
    let families = (0..FAMILIES).filter(|family| !FORBIDDEN_FAMILIES.contains(family));
    rules.extend(families.map(|family| allow("socket", "SCMP_CMP_EQ", family)));
    if !Caps::from_name("SYS_ADMIN").is_some_and(|cap| caps.contains(cap)) {
        rules.push(allow("clone", "SCMP_CMP_MASKED_EQ", CLONE_NAMESPACES));
        rules.push(json!({"names": ["clone3"], "action": "SCMP_ACT_ERRNO", "errnoRet": ENOSYS}));
    }
    let architectures: Vec<&str> = Abi::HOST.iter().map(|abi| abi.profile_name()).collect();
    json!({"defaultAction": "SCMP_ACT_ERRNO", "architectures": architectures, "syscalls": rules}).to_string()
}
