//! Secrets that hold a ServiceAccount's token. Source: `pkg/controller/serviceaccount/tokens_controller.go`.

use coracle_api_types::Object;
use coracle_plan_core::{Action, Plan};
use k8s_openapi::ByteString;
use k8s_openapi::api::core::v1::{Secret, ServiceAccount};

/// The type of these Secrets.
pub const TYPE: &str = "kubernetes.io/service-account-token";
/// The annotation that names a Secret's account.
pub const ACCOUNT_NAME: &str = "kubernetes.io/service-account.name";
const ACCOUNT_UID: &str = "kubernetes.io/service-account.uid";

/// Fills a token Secret, or deletes it when its account is gone. `sign` returns a new token.
#[must_use]
pub fn plan(
    account: Option<&ServiceAccount>,
    secret: &Secret,
    ca_pem: &str,
    sign: &dyn Fn(&ServiceAccount) -> Option<String>,
) -> Plan {
    if secret.type_.as_deref() != Some(TYPE) {
        return Plan::nothing();
    }
    let Some(account) = account.filter(|account| belongs_to(secret, account)) else {
        return Plan::independent((!secret.is_deleting()).then(|| Action::delete(secret)));
    };

    let field_of = |field: &str| secret.data.as_ref().and_then(|data| data.get(field));
    let has = |field: &str| field_of(field).is_some_and(|value| !value.0.is_empty());
    // The CA may have changed.
    let has_ca = field_of("ca.crt").is_some_and(|value| value.0 == ca_pem.as_bytes());
    if has("token") && has_ca && has("namespace") && secret.annotation(ACCOUNT_UID) == Some(account.uid()) {
        return Plan::nothing();
    }

    let mut updated = secret.clone();
    let data = updated.data.get_or_insert_default();
    if !has("token") {
        let Some(token) = sign(account) else { return Plan::nothing() };
        data.insert("token".to_owned(), ByteString(token.into_bytes()));
    }
    data.insert("ca.crt".to_owned(), ByteString(ca_pem.as_bytes().to_vec()));
    data.insert("namespace".to_owned(), ByteString(secret.namespace().as_bytes().to_vec()));
    let annotations = updated.metadata.annotations.get_or_insert_default();
    annotations.insert(ACCOUNT_UID.to_owned(), account.uid().to_owned());
    Plan::from(vec![Action::update(&updated)])
}

/// Removes a token Secret that is gone from the `secrets` of the account that it named.
#[must_use]
pub fn plan_removal(account: &ServiceAccount, gone: &Secret) -> Plan {
    if gone.type_.as_deref() != Some(TYPE) || !belongs_to(gone, account) {
        return Plan::nothing();
    }

    let mut updated = account.clone();
    if let Some(secrets) = &mut updated.secrets {
        secrets.retain(|listed| listed.name.as_deref() != Some(gone.name()));
    }
    Plan::independent((updated != *account).then(|| Action::update(&updated)))
}

fn belongs_to(secret: &Secret, account: &ServiceAccount) -> bool {
    secret.annotation(ACCOUNT_UID).is_none_or(|uid| uid.is_empty() || uid == account.uid())
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn account() -> ServiceAccount {
        let account =
            json!({"metadata": {"name": "robot", "uid": "new"}, "secrets": [{"name": "s"}, {"name": "other"}]});
        ServiceAccount::from_value(&account).expect("account")
    }

    fn secret(uid: &str) -> Secret {
        let metadata = json!({"name": "s", "annotations": {ACCOUNT_UID: uid}});
        Secret::from_value(&json!({"metadata": metadata, "type": TYPE})).expect("secret")
    }

    #[test]
    fn only_the_secret_of_an_earlier_account_is_deleted() {
        for (uid, verb) in [("", "update"), ("new", "update"), ("old", "delete")] {
            let plan = plan(Some(&account()), &secret(uid), "ca", &|_| Some("token".to_owned()));
            assert!(plan.actions()[0].to_string().starts_with(verb), "{uid}: {plan}");
        }
    }

    #[test]
    fn an_account_stops_listing_its_deleted_secret() {
        let plan = plan_removal(&account(), &secret("new"));
        let [Action::Update { object, .. }] = plan.actions() else { panic!("{plan}") };
        assert_eq!(object["secrets"], json!([{"name": "other"}]));
        assert!(plan_removal(&ServiceAccount::from_value(object).expect("account"), &secret("new")).is_empty());
        assert!(plan_removal(&account(), &secret("old")).is_empty());
    }
}
