//! Converts a profile in Docker's format, whose rules can have conditions, into the OCI profile of one container.
//! A profile in the OCI format keeps its meaning. Source: `github.com/moby/profiles/seccomp`, `setupSeccomp`.

use std::collections::BTreeSet;

use coracle_api_keys::{Case, SECCOMP};
use coracle_host::caps::Caps;
use coracle_json::{Value, json};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::numbers::Abi;

const LOG_FLAG: &str = "SECCOMP_FILTER_FLAG_LOG";
/// The first concerns other threads, of which there are none. The second turns a mitigation off, and the third is for
/// `SCMP_ACT_NOTIFY`.
const HARMLESS_FLAGS: [&str; 3] =
    ["SECCOMP_FILTER_FLAG_TSYNC", "SECCOMP_FILTER_FLAG_SPEC_ALLOW", "SECCOMP_FILTER_FLAG_WAIT_KILLABLE_RECV"];

/// What the conditions of a rule refer to.
pub(super) struct Target {
    caps: Caps,
    abi: Abi,
    /// The `GOARCH` name.
    architecture: &'static str,
    kernel: (u8, u8),
}

/// A profile in the OCI format.
pub(super) struct Converted {
    pub json: String,
    pub logs: bool,
    /// Docker and containerd ignore these too.
    pub unknown_keys: BTreeSet<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Architecture {
    architecture: String,
    sub_architectures: Vec<String>,
}

#[derive(Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
struct Conditions {
    caps: Vec<String>,
    arches: Vec<String>,
    min_kernel: String,
}

impl Target {
    pub(super) fn on_host(caps: Caps) -> Result<Self, String> {
        let release = rustix::system::uname().release().to_string_lossy().into_owned();
        let mut numbers =
            release.split(|character: char| !character.is_ascii_digit()).map_while(|part| part.parse().ok());
        let kernel = numbers.next().zip(numbers.next()).ok_or_else(|| format!("unknown kernel version {release:?}"))?;
        Ok(Self { caps, abi: Abi::HOST[0], architecture: coracle_host::info::architecture(), kernel })
    }

    /// Returns for each condition whether it holds.
    fn evaluate(&self, conditions: &Conditions) -> Result<Vec<bool>, String> {
        let mut results = Vec::from_iter(conditions.caps.iter().map(|name| self.has_capability(name)));
        if !conditions.arches.is_empty() {
            results.push(conditions.arches.iter().any(|name| name == self.architecture));
        }

        let text = &conditions.min_kernel;
        if !text.is_empty() {
            let version = text.split_once('.').and_then(|(major, minor)| major.parse().ok().zip(minor.parse().ok()));
            results
                .push(self.kernel >= version.ok_or_else(|| format!("minKernel {text:?} is not a version like 4.8"))?);
        }
        Ok(results)
    }

    /// Docker knows only the spelling `CAP_NAME`.
    fn has_capability(&self, name: &str) -> bool {
        let is_exact = name.starts_with("CAP_") && name == name.to_ascii_uppercase();
        is_exact && Caps::from_name(name).is_some_and(|cap| self.caps.contains(cap))
    }
}

pub(super) fn convert(text: &[u8], target: &Target) -> Result<Converted, String> {
    let mut profile: Value =
        coracle_json::from_slice(text).map_err(|error| format!("decode seccomp profile failed: {error}"))?;
    let unknown_keys = SECCOMP.check(&mut profile, Case::Any).map_err(|error| error.to_string())?;

    let by_host: Vec<Architecture> = take(&mut profile, "archMap")?;
    if !by_host.is_empty() && has_items(&profile["architectures"]) {
        return Err("use either architectures or archMap".to_owned());
    }
    if let Some(own) = by_host.into_iter().find(|entry| entry.architecture == target.abi.profile_name()) {
        let names = [vec![own.architecture], own.sub_architectures].concat();
        profile["architectures"] = json!(names);
    }

    let flags: Vec<String> = take(&mut profile, "flags")?;
    if let Some(flag) = flags.iter().find(|flag| *flag != LOG_FLAG && !HARMLESS_FLAGS.contains(&flag.as_str())) {
        return Err(format!("the flag {flag:?} is not supported"));
    }
    let logs = flags.iter().any(|flag| flag == LOG_FLAG);
    if !flags.is_empty() {
        profile["flags"] = json!(flags);
    }

    let mut rules = Vec::new();
    for rule in take::<Vec<Value>>(&mut profile, "syscalls")? {
        rules.extend(convert_rule(rule, target)?);
    }
    profile["syscalls"] = rules.into();
    Ok(Converted { json: profile.to_string(), logs, unknown_keys })
}

/// Returns `None` unless all conditions of `includes` hold, and none of `excludes`.
fn convert_rule(mut rule: Value, target: &Target) -> Result<Option<Value>, String> {
    let name: String = take(&mut rule, "name")?;
    if !name.is_empty() {
        if has_items(&rule["names"]) {
            return Err(format!("the rule for {name:?} must have either name or names"));
        }
        rule["names"] = json!([name]);
    }

    let includes = target.evaluate(&take(&mut rule, "includes")?)?;
    let excludes = target.evaluate(&take(&mut rule, "excludes")?)?;
    Ok((!includes.contains(&false) && !excludes.contains(&true)).then_some(rule))
}

/// Removes a key from an object, and returns its value or the default.
fn take<T: DeserializeOwned + Default>(object: &mut Value, key: &str) -> Result<T, String> {
    match object.as_object_mut().ok_or("a profile and each of its rules must be an object")?.remove(key) {
        Some(value) => coracle_json::from_value(value).map_err(|error| format!("{key}: {error}")),
        None => Ok(T::default()),
    }
}

fn has_items(list: &Value) -> bool {
    list.as_array().is_some_and(|items| !items.is_empty())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn converted(profile: &str) -> Result<Value, String> {
        let caps = Caps::from_name("CHOWN").unwrap();
        let target = Target { caps, abi: Abi::X86_64, architecture: "amd64", kernel: (5, 15) };
        Ok(coracle_json::from_str(&convert(profile.as_bytes(), &target)?.json).unwrap())
    }

    #[test]
    fn a_rule_applies_only_under_its_conditions() {
        for (conditions, applies) in [
            (r#""includes": {}, "excludes": null"#, true),
            (r#""includes": {"caps": ["CAP_CHOWN"], "arches": ["arm", "amd64"], "minKernel": "5.15"}"#, true),
            (r#""includes": {"caps": ["CAP_CHOWN", "CAP_SYS_ADMIN"]}"#, false),
            (r#""Includes": {"CAPS": ["CAP_SYS_ADMIN"]}"#, false),
            (r#""includes": {"caps": ["chown"]}"#, false),
            (r#""includes": {"arches": ["s390x"]}"#, false),
            (r#""includes": {"minKernel": "5.16"}"#, false),
            (r#""excludes": {"caps": ["CAP_SYS_ADMIN"], "arches": ["s390x"], "minKernel": "6.0"}"#, true),
            (r#""excludes": {"caps": ["CAP_SYS_ADMIN", "CAP_CHOWN"]}"#, false),
            (r#""excludes": {"minKernel": "5.9"}"#, false),
        ] {
            let profile = converted(&format!(r#"{{"syscalls": [{{"name": "mount", {conditions}}}]}}"#)).unwrap();
            let expected = if applies { json!([{"names": ["mount"]}]) } else { json!([]) };
            assert_eq!(profile["syscalls"], expected, "{conditions}");
        }
    }

    #[test]
    fn the_host_selects_the_architectures() {
        let profile = r#"{"archMap": [{"architecture": "SCMP_ARCH_RISCV64", "subArchitectures": null},
            {"architecture": "SCMP_ARCH_X86_64", "subArchitectures": ["SCMP_ARCH_X86"]}]}"#;
        assert_eq!(converted(profile).unwrap()["architectures"], json!(["SCMP_ARCH_X86_64", "SCMP_ARCH_X86"]));
    }

    #[test]
    fn conflicts_and_wrong_values_are_refused() {
        for (profile, expected) in [
            (r#"{"archMap": [{}], "architectures": ["SCMP_ARCH_X86"]}"#, "either architectures or archMap"),
            (r#"{"syscalls": [{"name": "a", "names": ["b"]}]}"#, "either name or names"),
            (r#"{"syscalls": [{"includes": {"minKernel": "5"}}]}"#, "minKernel"),
            (r#"{"syscalls": [{"includes": {"caps": "CAP_BPF"}}]}"#, "includes: "),
            (r#"{"flags": ["NEW"]}"#, "the flag \"NEW\""),
            ("[]", "must be an object"),
        ] {
            let error = converted(profile).unwrap_err();
            assert!(error.contains(expected), "{error}");
        }
    }
}
