//! Reads the backup hooks in a pod's annotations. Source: "Backup Hooks" in Velero's manual.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use coracle_api_meta::object::ObjectExt as _;
use coracle_json::Value;
use coracle_kubelet::BackupHook;

const PRE: &str = "pre.hook.backup.velero.io";
/// The older name of [`PRE`].
const UNPHASED: &str = "hook.backup.velero.io";
const POST: &str = "post.hook.backup.velero.io";
const TIMEOUT_DEFAULT: Duration = Duration::from_secs(30);

#[derive(Debug, Default)]
pub(super) struct Hooks {
    pub pre: Option<Hook>,
    pub post: Option<Hook>,
}

#[derive(Debug)]
pub(super) struct Hook {
    pub exec: BackupHook,
    /// Whether its failure makes the backup incomplete.
    pub must_succeed: bool,
}

impl Hooks {
    pub fn are_in(pod: &Value) -> bool {
        [PRE, UNPHASED, POST].iter().any(|prefix| !annotation(pod, prefix, "command").is_empty())
    }

    /// Fails if either hook is invalid, because a lock must not be taken unless it can be released.
    pub fn of(pod: &Value) -> Result<Self> {
        let pre = if annotation(pod, PRE, "command").is_empty() { UNPHASED } else { PRE };
        Ok(Self { pre: read(pod, pre)?, post: read(pod, POST)? })
    }
}

fn read(pod: &Value, prefix: &str) -> Result<Option<Hook>> {
    let command = match annotation(pod, prefix, "command") {
        "" => return Ok(None),
        text if text.starts_with('[') => {
            let words = coracle_json::from_str::<Vec<String>>(text).ok().filter(|words| !words.is_empty());
            words.with_context(|| format!("{prefix}/command is not a JSON array of strings"))?
        }
        program => vec![program.to_owned()],
    };

    let must_succeed = match annotation(pod, prefix, "on-error") {
        "" | "Fail" => true,
        "Continue" => false,
        _ => bail!("{prefix}/on-error is neither Fail nor Continue"),
    };
    let timeout = match annotation(pod, prefix, "timeout") {
        "" => Duration::ZERO,
        text => coracle_api_meta::duration::parse_clamped(text).with_context(|| format!("{prefix}/timeout"))?,
    };
    let timeout = if timeout.is_zero() { TIMEOUT_DEFAULT } else { timeout };

    let container = match annotation(pod, prefix, "container") {
        "" => pod["spec"]["containers"][0].str_at(&["name"]),
        name => name,
    };
    // An ephemeral container may be an administrator's, with more privileges than the pod's author could give.
    let mut own = pod["spec"]["containers"].items().iter().chain(pod["spec"]["initContainers"].items().iter());
    ensure!(own.any(|it| it["name"] == container), "{prefix}/container names no container of the pod");

    Ok(Some(Hook { exec: BackupHook { container: container.to_owned(), command, timeout }, must_succeed }))
}

fn annotation<'a>(pod: &'a Value, prefix: &str, name: &str) -> &'a str {
    pod.str_at(&["metadata", "annotations", &format!("{prefix}/{name}")])
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    #[test]
    fn a_hook_has_veleros_defaults_and_runs_only_in_the_pods_own_containers() {
        for (name, value, expected) in [
            ("command", "/bin/lock all", r#"db ["/bin/lock all"] 30s true"#),
            ("command", r#"["sh", "-c", "a"]"#, r#"db ["sh", "-c", "a"] 30s true"#),
            ("command", "[sh]", "is not a JSON array of strings"),
            ("container", "tools", r#"tools ["lock"] 30s true"#),
            ("container", "debugger", "names no container of the pod"),
            ("on-error", "Continue", "30s false"),
            ("on-error", "continue", "is neither Fail nor Continue"),
            ("timeout", "2m", "120s true"),
            ("timeout", "120", "/timeout"),
        ] {
            for prefix in [PRE, UNPHASED, POST] {
                let spec = json!({"containers": [{"name": "db"}, {"name": "tools"}], "ephemeralContainers": [{"name": "debugger"}]});
                let mut pod = json!({"spec": spec});
                for (name, value) in [("command", "lock"), (name, value)] {
                    pod["metadata"]["annotations"][format!("{prefix}/{name}").as_str()] = json!(value);
                }

                let found =
                    match Hooks::of(&pod).map(|it| if prefix == POST { it.post } else { it.pre }.expect("a hook")) {
                        Ok(Hook { exec, must_succeed }) => {
                            format!("{} {:?} {:?} {must_succeed}", exec.container, exec.command, exec.timeout)
                        }
                        Err(error) => error.to_string(),
                    };
                assert!(Hooks::are_in(&pod) && found.ends_with(expected), "{prefix}/{name}: {found}");
            }
        }
    }
}
