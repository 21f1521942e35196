//! Checks the keys and types of a whole kubeconfig, as client-go does when it loads one.

use std::collections::BTreeSet;

use coracle_api_keys::{Case, KUBECONFIG};
use coracle_api_meta::{ObjectExt as _, Value};

use super::{Kubeconfig, invalid};
use crate::{Error, Result};

impl Kubeconfig {
    /// Fails if a value has the wrong type, or two entries have one name. Otherwise `namespace: 2024` would select the
    /// namespace `default`, and `as: 1000` would impersonate nobody. Returns the unknown keys, which client-go ignores.
    pub fn check_document(mut config: Value) -> Result<BTreeSet<String>> {
        let version = config.api_version();
        if config.kind() == "Config" && !matches!(version, "" | "v1") {
            return Err(Error::Config(format!("no kind \"Config\" is registered for version {version:?}")));
        }
        let unknown = KUBECONFIG.check(&mut config, Case::Exact).map_err(invalid)?;

        check_type("", "current-context", &config["current-context"])?;
        for kind in ["cluster", "context", "user"] {
            let mut names = BTreeSet::new();
            for (index, entry) in config[&format!("{kind}s")].as_array().into_iter().flatten().enumerate() {
                check_type(&format!("{kind}s[{index}]."), "name", &entry["name"])?;
                if !names.insert(entry.str_at(&["name"])) {
                    return Err(Error::Config(format!("duplicate name {} in the list of {kind}s", entry["name"])));
                }
                for (key, value) in entry[kind].as_object().into_iter().flatten() {
                    if !unknown.contains(&format!("{kind}s.{kind}.{key}")) {
                        check_type(&format!("{kind}s[{index}].{kind}."), key, value)?;
                    }
                }
            }
        }
        Ok(unknown)
    }

    /// Like [`Self::check_document`], and logs the unknown keys.
    pub fn check(&self) -> Result<()> {
        for key in Self::check_document(coracle_json::to_value(self).map_err(invalid)?)? {
            tracing::warn!(key, "ignoring an unknown key in a kubeconfig");
        }
        Ok(())
    }
}

/// The message leaves out the value, which may be a password.
fn check_type(prefix: &str, key: &str, value: &Value) -> Result<()> {
    let is_texts = |list: &Value| list.as_array().is_some_and(|items| items.iter().all(Value::is_string));
    let (is_valid, expected) = match key {
        "insecure-skip-tls-verify" | "disable-compression" => (value.is_boolean(), "true or false"),
        "as-groups" => (is_texts(value), "a list of strings"),
        "as-user-extra" => {
            (value.as_object().is_some_and(|map| map.values().all(is_texts)), "a map of lists of strings")
        }
        "exec" | "auth-provider" => (value.is_object(), "a map"),
        "extensions" => (value.is_array(), "a list"),
        _ => (value.is_string(), "a string: put its value in quotes"),
    };
    if is_valid || value.is_null() { Ok(()) } else { Err(Error::Config(format!("{prefix}{key} must be {expected}"))) }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn check(text: &str) -> Result<BTreeSet<String>> {
        Kubeconfig::check_document(coracle_api_meta::yaml::first(text).expect("YAML").value)
    }

    #[test]
    fn wrong_types_and_repeated_names_are_refused() {
        for (text, expected) in [
            ("{kind: Config, apiVersion: v2}", "no kind"),
            ("current-context: 7", "current-context must"),
            ("users: [{name: a}, {name: 7}]", "users[1].name must"),
            ("users: [{name: a}, {name: a}]", "duplicate name"),
            ("users: [{name: a, user: {as: 1000}}]", "users[0].user.as must"),
            ("users: [{name: a, user: {as-groups: b}}]", "users[0].user.as-groups must"),
            ("contexts: [{name: a, context: {namespace: 2024}}]", "contexts[0].context.namespace must"),
        ] {
            let message = check(text).expect_err(text).to_string();
            assert!(message.starts_with(expected), "{text}: {message}");
        }
    }

    #[test]
    fn unknown_keys_are_only_reported() {
        let unknown = check("{users: [{name: '7', user: null}, {name: b, user: {As: 1}}], contexts: null}");
        assert_eq!(Vec::from_iter(unknown.expect("valid")), ["users.user.As"]);
    }
}
