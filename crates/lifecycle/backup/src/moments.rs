//! Records whether a backup has the volumes of each application as of one moment, and after which hooks, and warns of both.

use serde::{Deserialize, Serialize};

use crate::Summary;
use crate::wire::printable;

const NAMESPACE: &str = "namespace ";
/// Tenants choose the commands.
const COMMAND_BYTES_MAX: usize = 200;
const ADVICE: &str = "A replica of a database may then be ahead of its primary, and a failover would lose rows. After a \
    restore of these volumes, delete the PVCs and pods of the replicas, so that they copy the primary again.";

/// How the volumes of a namespace with several applications, or of an application with several pods, were captured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Capture {
    pub namespace: String,
    /// Such as `StatefulSet shop/db` or `namespace shop`.
    pub owner: String,
    /// Why its pods were not paused together, or `None` if they were.
    pub apart_because: Option<String>,
}

impl Capture {
    pub fn of_namespace(namespace: &str, apart_because: Option<String>) -> Self {
        Self { namespace: namespace.to_owned(), owner: format!("{NAMESPACE}{namespace}"), apart_because }
    }
}

/// The hooks of a pod, between which the volumes were captured.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub(crate) struct HookRun {
    /// `NAMESPACE/NAME`.
    pod: String,
    pre: String,
    post: Option<String>,
}

impl HookRun {
    pub fn new(pod: &str, pre: &[String], post: Option<&[String]>) -> Self {
        let shown = |command: &[String]| {
            let text = printable(&command.join(" "));
            let end = text.floor_char_boundary(COMMAND_BYTES_MAX);
            format!("{}{}", &text[..end], if end < text.len() { "..." } else { "" })
        };
        Self { pod: pod.to_owned(), pre: shown(pre), post: post.map(shown) }
    }

    fn warning(&self) -> String {
        let Self { pod, pre, post } = self;
        let remedy = post.as_ref().map(|post| format!(": to end that, run its post hook `{post}` in the pod"));
        printable(&format!(
            "Warning: the volumes were captured after the hook `{pre}` of pod {pod}. They may still have its effect, \
             such as a maintenance mode{}",
            remedy.unwrap_or_default()
        ))
    }
}

impl Summary {
    /// Returns a line for each hook, of one namespace or of all, whose effect restored volumes may have.
    #[must_use]
    pub fn hook_warnings(&self, namespace: Option<&str>) -> Vec<String> {
        let is_wanted = |run: &&HookRun| namespace.is_none() || run.pod.split('/').next() == namespace;
        self.hooks.iter().filter(is_wanted).map(HookRun::warning).collect()
    }

    /// Returns lines that say which volumes, of one namespace or of all, may be of different moments, and what to do then.
    #[must_use]
    pub fn moment_warnings(&self, namespace: Option<&str>) -> Vec<String> {
        warnings(self.captures.as_deref(), self.volumes.len(), namespace)
    }
}

fn warnings(captures: Option<&[Capture]>, volume_count: usize, wanted: Option<&str>) -> Vec<String> {
    let mut lines = Vec::new();
    if captures.is_none() && volume_count > 1 {
        lines.push(
            "The volumes of different pods may be of different moments: the backup records no common pause.".to_owned(),
        );
    }

    let mut of_namespaces = Vec::new();
    for Capture { namespace, owner, apart_because } in captures.into_iter().flatten() {
        if let Some(reason) = apart_because.as_ref().filter(|_| wanted.is_none_or(|name| name == namespace)) {
            if owner.starts_with(NAMESPACE) {
                of_namespaces
                    .push(printable(&format!("The applications of {owner} were captured one at a time: {reason}.")));
            } else {
                lines.push(printable(&format!("The volumes of {owner} may be of different moments: {reason}.")));
            }
        }
    }

    if !lines.is_empty() {
        lines.push(ADVICE.to_owned());
    }
    [of_namespaces, lines].concat()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::archive::Gaps;

    #[test]
    fn the_record_of_hooks_warns_only_its_own_namespace() {
        let text = r#"{"omitted":[],"hooks":[{"pod":"a/web","pre":"occ --on","post":"occ --off"}]}"#;
        let gaps: Gaps = coracle_json::from_str(text).expect("valid");
        let [pre, post] = ["--on", "--off"].map(|flag| ["occ", flag].map(str::to_owned));
        assert_eq!(gaps.hooks, [HookRun::new("a/web", &pre, Some(&post))]);

        let mut summary = Summary::default();
        summary.hooks = gaps.hooks;
        let warning = summary.hook_warnings(None).concat();
        assert!(warning.contains("`occ --on` of pod a/web") && warning.contains("post hook `occ --off`"), "{warning}");
        assert_eq!([Some("a"), Some("b")].map(|name| summary.hook_warnings(name).len()), [1, 0]);
    }

    #[test]
    fn the_record_of_captures_is_optional_and_decides_the_warning() {
        let older = r#"{"omitted":[]}"#;
        let newer = r#"{"omitted":[],"captures":[{"namespace":"a","owner":"StatefulSet a/db","apartBecause":null},{"namespace":"b","owner":"Cluster b/pg","apartBecause":"late"}]}"#;
        for (text, volume_count, namespace, expected) in [
            (older, 1, None, None),
            (older, 2, Some("a"), Some("the backup records no common pause.")),
            (newer, 4, Some("a"), None),
            (newer, 4, Some("b"), Some("of Cluster b/pg may be of different moments: late.")),
            (newer, 4, None, Some("late.")),
        ] {
            let gaps: Gaps = coracle_json::from_str(text).expect("valid");
            assert_eq!(coracle_json::to_string(&gaps).expect("valid"), text);

            let lines = warnings(gaps.captures.as_deref(), volume_count, namespace);
            match expected {
                Some(end) => assert!(lines[0].ends_with(end) && lines[1..] == [ADVICE], "{lines:?}"),
                None => assert!(lines.is_empty(), "{lines:?}"),
            }
        }
    }
}
