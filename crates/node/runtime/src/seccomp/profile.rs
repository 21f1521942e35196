//! Parses `Localhost` profiles. Source: OCI runtime specification, config-linux "Seccomp".

use serde::Deserialize;

use super::numbers::Abi;
use super::{Action, Compare, Condition, Profile, Rule};

const EPERM: u16 = 1;
const ARGUMENTS_MAX: u32 = 6;

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct File {
    default_action: String,
    #[serde(default)]
    default_errno_ret: Option<u16>,
    #[serde(default)]
    architectures: Option<Vec<String>>,
    #[serde(default)]
    syscalls: Vec<Entry>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Entry {
    #[serde(default)]
    names: Vec<String>,
    action: String,
    #[serde(default)]
    errno_ret: Option<u16>,
    #[serde(default)]
    args: Option<Vec<Argument>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct Argument {
    #[serde(default)]
    index: u32,
    #[serde(default)]
    value: u64,
    #[serde(default)]
    value_two: u64,
    op: String,
}

/// Parses a profile into rules for the first of `abis`, the native one, and for the others that the profile lists.
pub(super) fn parse(text: &[u8], abis: &[Abi]) -> Result<Vec<Profile>, String> {
    let file: File =
        coracle_json::from_slice(text).map_err(|error| format!("decode seccomp profile failed: {error}"))?;
    let is_listed = |abi: &Abi| file.architectures.iter().flatten().any(|name| name == abi.profile_name());
    abis.iter().filter(|abi| abis.first() == Some(abi) || is_listed(abi)).map(|abi| resolve(&file, *abi)).collect()
}

/// System calls that the ABI does not have are skipped, as in runc.
fn resolve(file: &File, abi: Abi) -> Result<Profile, String> {
    let default = action(&file.default_action, file.default_errno_ret)?;
    let mut rules = Vec::new();
    for entry in &file.syscalls {
        let action = action(&entry.action, entry.errno_ret)?;
        let conditions = entry.args.iter().flatten().map(condition).collect::<Result<Vec<_>, _>>()?;
        for number in entry.names.iter().filter_map(|name| abi.number(name)) {
            rules.extend(alternatives(&conditions).into_iter().map(|conditions| Rule { number, conditions, action }));
        }
    }
    // runc skips a rule that repeats the default, so such a rule must not shadow a denial.
    if default == Action::Allow {
        rules.retain(|rule| rule.action != Action::Allow);
    }
    // Unconditional rules go last, or they would shadow the conditional ones.
    rules.sort_by_key(|rule| rule.conditions.is_empty());
    Ok(Profile { abi, default, rules })
}

/// Conditions are ORed if an argument is repeated, and ANDed otherwise. Source: runc `libcontainer/seccomp`
/// `matchCall`.
fn alternatives(conditions: &[Condition]) -> Vec<Vec<Condition>> {
    let mut seen = std::collections::BTreeSet::new();
    let repeated = conditions.iter().any(|condition| !seen.insert(condition.argument));
    if repeated { conditions.iter().map(|condition| vec![*condition]).collect() } else { vec![conditions.to_vec()] }
}

fn condition(argument: &Argument) -> Result<Condition, String> {
    let Argument { index, value, value_two, op } = argument;
    let compare = match op.as_str() {
        "SCMP_CMP_EQ" => Compare::Equal(*value),
        "SCMP_CMP_NE" => Compare::NotEqual(*value),
        "SCMP_CMP_MASKED_EQ" => Compare::Masked(*value, *value_two),
        "SCMP_CMP_GT" => Compare::Greater(*value),
        "SCMP_CMP_GE" => Compare::GreaterOrEqual(*value),
        "SCMP_CMP_LT" => Compare::Less(*value),
        "SCMP_CMP_LE" => Compare::LessOrEqual(*value),
        other => return Err(format!("string {other} is not a valid operator for seccomp")),
    };
    let argument = u8::try_from(*index).ok().filter(|_| *index < ARGUMENTS_MAX);
    let argument = argument.ok_or_else(|| format!("seccomp argument index {index} is out of range"))?;
    Ok(Condition { argument, compare })
}

fn action(name: &str, errno: Option<u16>) -> Result<Action, String> {
    Ok(match name {
        "SCMP_ACT_ALLOW" => Action::Allow,
        "SCMP_ACT_ERRNO" => Action::Errno(errno.unwrap_or(EPERM)),
        "SCMP_ACT_KILL" | "SCMP_ACT_KILL_THREAD" => Action::KillThread,
        "SCMP_ACT_KILL_PROCESS" => Action::Kill,
        "SCMP_ACT_TRAP" => Action::Trap,
        "SCMP_ACT_LOG" => Action::Log,
        "SCMP_ACT_TRACE" => Action::Trace(errno.unwrap_or(EPERM)),
        other => return Err(format!("string {other} is not a valid action for seccomp")),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn profiles_are_read() {
        let text = br#"{"defaultAction": "SCMP_ACT_ERRNO", "defaultErrnoRet": 38, "architectures": ["SCMP_ARCH_X86"],
            "syscalls": [
                {"names": ["read", "no_such_call"], "action": "SCMP_ACT_ALLOW"},
                {"names": ["write"], "action": "SCMP_ACT_LOG", "args": [
                    {"index": 0, "value": 1, "op": "SCMP_CMP_EQ"}, {"index": 0, "value": 2, "op": "SCMP_CMP_EQ"}]}]}"#;
        let profiles = parse(text, &[Abi::X86_64, Abi::X86, Abi::X32]).unwrap();
        assert_eq!(profiles.iter().map(|profile| profile.abi).collect::<Vec<_>>(), [Abi::X86_64, Abi::X86]);
        let profile = &profiles[0];
        assert_eq!(profile.default, Action::Errno(38));
        let actual = profile.rules.iter().map(|rule| (rule.number, rule.conditions.len(), rule.action));
        let read = Abi::X86_64.number("read").unwrap();
        let write = Abi::X86_64.number("write").unwrap();
        let expected = [(write, 1, Action::Log), (write, 1, Action::Log), (read, 0, Action::Allow)];
        assert_eq!(actual.collect::<Vec<_>>(), expected);
        assert!(parse(b"{}", Abi::HOST).is_err());
        assert!(parse(br#"{"defaultAction": "SCMP_ACT_DANCE"}"#, Abi::HOST).is_err());
    }

    #[test]
    fn a_rule_that_repeats_the_default_does_not_shadow_a_denial() {
        let text = br#"{"defaultAction": "SCMP_ACT_ALLOW", "syscalls": [
            {"names": ["read"], "action": "SCMP_ACT_ALLOW"}, {"names": ["read"], "action": "SCMP_ACT_ERRNO"}]}"#;
        assert_eq!(parse(text, Abi::HOST).unwrap()[0].rules[0].action, Action::Errno(EPERM));
    }
}
