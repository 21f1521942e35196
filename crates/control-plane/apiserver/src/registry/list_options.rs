//! Options of lists and watches. Source: `metav1.ListOptions`, its conversion from queries and `ValidateListOptions`.

use coracle_api_meta::{FieldError, FieldPath, Gvk, Status};
use coracle_store::Revision;

use crate::request::query::Query;
use crate::storage;

/// The options of a list or watch, other than selectors.
#[derive(Debug, Clone, Default)]
pub(crate) struct ListOptions {
    /// `None` if unset. Zero means any revision.
    pub revision: Option<Revision>,
    /// Empty, `Exact` or `NotOlderThan`.
    pub matching: String,
    /// 0 means no limit.
    pub limit: usize,
    /// The continue token. Empty on the first page.
    pub token: String,
    pub timeout_seconds: Option<i64>,
    pub bookmarks: bool,
    /// Whether a watch starts with the existing objects.
    pub send_initial: Option<bool>,
}

impl ListOptions {
    pub(crate) fn read(query: &Query, watch: bool) -> Result<Self, Status> {
        let mut options = Self {
            bookmarks: query.flag("allowWatchBookmarks"),
            matching: query.get("resourceVersionMatch").to_owned(),
            timeout_seconds: number(query, "timeoutSeconds")?,
            limit: usize::try_from(number(query, "limit")?.unwrap_or(0)).unwrap_or(0),
            token: query.get("continue").to_owned(),
            send_initial: query.has("sendInitialEvents").then(|| query.flag("sendInitialEvents")),
            revision: None,
        };
        let version = query.get("resourceVersion");
        // Source: `SetListOptionsDefaults`.
        if watch && options.send_initial.is_none() && options.matching.is_empty() && matches!(version, "" | "0") {
            options.send_initial = Some(true);
            "NotOlderThan".clone_into(&mut options.matching);
        }
        let errors = if watch { options.validate_for_watch() } else { options.validate_for_list(version) };
        if !errors.is_empty() {
            return Err(Status::invalid(&Gvk::new("meta.k8s.io", "v1", "ListOptions"), "", &errors));
        }
        // With a continue token, the caller rejects a version without parsing it.
        if watch || options.token.is_empty() {
            options.revision = storage::revision(version)?;
        }
        Ok(options)
    }

    fn validate_for_list(&self, version: &str) -> Vec<FieldError> {
        let path = FieldPath::new("resourceVersionMatch");
        let matching = self.matching.as_str();
        let mut errors = Vec::new();
        if !matching.is_empty() {
            if version.is_empty() {
                let message = "resourceVersionMatch is forbidden unless resourceVersion is provided";
                errors.push(FieldError::forbidden(&path, message));
            }
            if !self.token.is_empty() {
                let message = "resourceVersionMatch is forbidden when continue is provided";
                errors.push(FieldError::forbidden(&path, message));
            }
            if !matches!(matching, "Exact" | "NotOlderThan") {
                errors.push(unsupported(&path, matching, r#""Exact", "NotOlderThan", """#));
            }
            if matching == "Exact" && version == "0" {
                let message = r#"resourceVersionMatch "exact" is forbidden for resourceVersion "0""#;
                errors.push(FieldError::forbidden(&path, message));
            }
        }
        if self.send_initial.is_some() {
            let path = FieldPath::new("sendInitialEvents");
            errors.push(FieldError::forbidden(&path, "sendInitialEvents is forbidden for list"));
        }
        errors
    }

    fn validate_for_watch(&self) -> Vec<FieldError> {
        let path = FieldPath::new("resourceVersionMatch");
        let matching = self.matching.as_str();
        let mut errors = Vec::new();
        if self.send_initial.is_some() && matching != "NotOlderThan" {
            let message = "sendInitialEvents requires setting resourceVersionMatch to NotOlderThan";
            errors.push(FieldError::forbidden(&path, message));
        }
        if matching.is_empty() {
            return errors;
        }
        if self.send_initial.is_none() {
            let message = "resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided";
            errors.push(FieldError::forbidden(&path, message));
        }
        if matching != "NotOlderThan" {
            errors.push(unsupported(&path, matching, r#""NotOlderThan""#));
        }
        if !self.token.is_empty() {
            let message = "resourceVersionMatch is forbidden when continue is provided";
            errors.push(FieldError::forbidden(&path, message));
        }
        errors
    }
}

/// Returns a NotSupported error that lists the values in upstream's order.
fn unsupported(path: &FieldPath, value: &str, supported: &str) -> FieldError {
    FieldError { detail: format!("supported values: {supported}"), ..FieldError::not_supported(path, value, &[]) }
}

/// Parses an optional integer parameter. Source: `Convert_Slice_string_To_int64`.
pub(crate) fn number(query: &Query, key: &str) -> Result<Option<i64>, Status> {
    if !query.has(key) {
        return Ok(None);
    }
    query.integer(key).map(Some)
}

#[cfg(test)]
mod tests {
    use super::*;
    use expect_test::{Expect, expect};

    #[allow(clippy::needless_pass_by_value)]
    fn check(query: &str, watch: bool, expected: Expect) {
        let read = ListOptions::read(&Query::parse(query), watch);
        expected
            .assert_eq(&read.map_or_else(|status| format!("{} {}", status.code, status.message), |_| "fine".into()));
    }

    #[test]
    fn rejects_invalid_options_in_upstream_wording() {
        check("limit=x", false, expect![[r#"400 strconv.ParseInt: parsing "x": invalid syntax"#]]);
        check("limit=", false, expect![[r#"400 strconv.ParseInt: parsing "": invalid syntax"#]]);
        check("limit=-1&timeoutSeconds=%2B5", false, expect!["fine"]);
        check(
            "timeoutSeconds=99999999999999999999",
            true,
            expect![[r#"400 strconv.ParseInt: parsing "99999999999999999999": value out of range"#]],
        );
        check(
            "resourceVersionMatch=Foo&continue=x&sendInitialEvents=0",
            false,
            expect![[
                r#"422 ListOptions.meta.k8s.io "" is invalid: [resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden unless resourceVersion is provided, resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden when continue is provided, resourceVersionMatch: Unsupported value: "Foo": supported values: "Exact", "NotOlderThan", "", sendInitialEvents: Forbidden: sendInitialEvents is forbidden for list]"#
            ]],
        );
        check(
            "resourceVersionMatch=Exact",
            true,
            expect![[
                r#"422 ListOptions.meta.k8s.io "" is invalid: [resourceVersionMatch: Forbidden: resourceVersionMatch is forbidden for watch unless sendInitialEvents is provided, resourceVersionMatch: Unsupported value: "Exact": supported values: "NotOlderThan"]"#
            ]],
        );
        check(
            "sendInitialEvents=false&resourceVersion=0",
            true,
            expect![[
                r#"422 ListOptions.meta.k8s.io "" is invalid: resourceVersionMatch: Forbidden: sendInitialEvents requires setting resourceVersionMatch to NotOlderThan"#
            ]],
        );
        check(
            "resourceVersion=18446744073709551616",
            false,
            expect![[
                r#"400 invalid resource version: resourceVersion: Invalid value: "18446744073709551616": strconv.ParseUint: parsing "18446744073709551616": value out of range"#
            ]],
        );
    }
}
