//! The identity of a request's user.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// An authenticated user. Source: `authentication.k8s.io/v1 UserInfo`.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct UserInfo {
    /// The name that RBAC subjects and audit events refer to.
    pub username: String,
    /// Tells apart users who had the same name at different times; may be empty.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub uid: String,
    /// The groups that RBAC subjects can refer to.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub groups: Vec<String>,
    /// Further attributes from the authenticator, such as the pod that a token is bound to.
    #[serde(skip_serializing_if = "BTreeMap::is_empty")]
    pub extra: BTreeMap<String, Vec<String>>,
}

impl UserInfo {
    /// Creates a user in `groups` and `system:authenticated`.
    #[must_use]
    pub fn authenticated(username: &str, groups: &[&str]) -> Self {
        let mut all: Vec<String> = groups.iter().map(|&group| group.to_owned()).collect();
        all.push("system:authenticated".to_owned());
        Self { username: username.to_owned(), groups: all, ..Self::default() }
    }

    /// The user of requests without credentials.
    #[must_use]
    pub fn anonymous() -> Self {
        Self {
            username: "system:anonymous".to_owned(),
            groups: vec!["system:unauthenticated".to_owned()],
            ..Self::default()
        }
    }

    /// Returns the user that a service account token authenticates as.
    #[must_use]
    pub fn service_account(namespace: &str, name: &str, uid: &str) -> Self {
        let groups = ["system:serviceaccounts", &format!("system:serviceaccounts:{namespace}")];
        let mut user = Self::authenticated(&format!("system:serviceaccount:{namespace}:{name}"), &groups);
        uid.clone_into(&mut user.uid);
        user
    }

    /// Returns whether `groups` has exactly this name.
    #[must_use]
    pub fn in_group(&self, group: &str) -> bool {
        self.groups.iter().any(|member_of| member_of == group)
    }
}
