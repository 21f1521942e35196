//! Controllers for CertificateSigningRequests, ServiceAccount token Secrets and bootstrap tokens.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gvr, ObjectKey};
use coracle_api_types::Object;
use coracle_client::{Api, Change, DynamicApi, Informer, ListParams, WriteParams};
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_json::json;
use coracle_pki::{Authority, BootstrapToken, ObjectRef, SigningOptions, TokenKey};
use coracle_plan_controllers::bootstrap_tokens;
use coracle_plan_controllers::certificates::{self, CsrInfo};
use coracle_plan_controllers::token_secrets::{self, ACCOUNT_NAME};
use coracle_plan_core::{Action, Plan};
use coracle_tasks::locked;
use jiff::{SignedDuration, Timestamp};
use k8s_openapi::api::certificates::v1::CertificateSigningRequest;
use k8s_openapi::api::core::v1::{ConfigMap, Secret, ServiceAccount};
use tokio::sync::watch;

use crate::informers::Informers;
use crate::{ClusterCa, Context, Controller};

const TOKEN_CONTROLLER: &str = "serviceaccount-token-controller";

pub fn start(context: &Context) {
    start_requests(context);
    context.start(Controller::CsrCleaner, start_cleaner);
    context.start(Controller::ServiceAccountToken, start_tokens);
    context.start(Controller::TokenCleaner, start_bootstrap_tokens);
    context.start(Controller::BootstrapSigner, start_bootstrap_signer);
}

fn start_requests(context: &Context) {
    let approves = context.runs(Controller::CsrApprover);
    let signs = context.runs(Controller::CsrSigner);
    if !approves && !signs {
        return;
    }

    let queue = Queue::new();
    enqueue_changes(&context.tasks, &context.stop, &context.informers.requests, &queue);
    let signer = Signer {
        informers: context.informers.clone(),
        executor: context.executor("certificate-controller"),
        ca: context.ca.clone(),
        signers: context.config.signers.clone(),
        seconds_max: i64::try_from(context.config.settings.signing_duration.as_secs()).unwrap_or(i64::MAX),
        approves,
        signs,
    };
    context.spawn(signer, &queue, 1);
}

struct Signer {
    informers: Informers,
    executor: PlanExecutor,
    ca: watch::Receiver<ClusterCa>,
    signers: BTreeMap<String, ClusterCa>,
    seconds_max: i64,
    approves: bool,
    signs: bool,
}

fn csr_info(pem: &str) -> Option<CsrInfo> {
    let info = coracle_pki::request_info(pem).ok()?;
    Some(CsrInfo {
        common_name: info.common_name,
        organizations: info.organizations,
        dns_names: !info.dns_names.is_empty(),
        ip_addresses: !info.ip_addresses.is_empty(),
        email_addresses: info.email_addresses,
        uris: info.uris,
    })
}

#[async_trait]
impl Reconcile for Signer {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "certificate-controller"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(csr) = self.informers.requests.get_key(&request.key) else { return Ok(None) };
        let pem = String::from_utf8_lossy(&csr.spec.request.0).into_owned();
        let Some(csr_info) = csr_info(&pem) else { return Ok(None) };
        let approvals = if self.approves { certificates::approvals(&csr, &csr_info) } else { Vec::new() };
        for &approval in &approvals {
            if self.is_authorized(&csr, approval.subresource).await? {
                return self.update(&certificates::approved(&csr, approval, request.now), "approval").await;
            }
        }
        if !approvals.is_empty() {
            // The permission may be granted after the request was made.
            return Ok(Some(certificates::review_after(&csr, request.now)));
        }

        let ca = self.signers.get(&csr.spec.signer_name).cloned().unwrap_or_else(|| self.ca.borrow().clone());
        if !self.signs || ca.key_pem.is_empty() {
            // The request is left to an external signer.
            return Ok(None);
        }
        match certificates::to_sign(&csr, &csr_info, self.seconds_max) {
            None => Ok(None),
            Some(Err(why)) => self.update(&certificates::failed(&csr, &why, request.now), "status").await,
            Some(Ok(seconds)) => {
                let usages = csr.spec.usages.as_deref().unwrap_or_default();
                let valid_for = SignedDuration::from_secs(seconds);
                let options = SigningOptions { usages, now: request.now, valid_for };
                let chain =
                    if csr.spec.signer_name == "kubernetes.io/kubelet-serving" { ca.cross_pem.as_str() } else { "" };
                let signed = Authority::load(&ca.cert_pem, &ca.key_pem)
                    .and_then(|authority| Ok(authority.sign_request(&pem, &options)? + chain));
                let certificate = signed.map_err(|error| Failure {
                    verb: "sign",
                    resource: "certificatesigningrequests".to_owned(),
                    message: error.to_string(),
                    reason: String::new(),
                    requeue_after: None,
                })?;
                self.update(&certificates::signed(&csr, certificate), "status").await
            }
        }
    }
}

impl Signer {
    /// Returns whether the requester may create this CSR subresource, which auto-approves the request.
    async fn is_authorized(&self, request: &CertificateSigningRequest, subresource: &str) -> Result<bool, Failure> {
        let spec = &request.spec;
        let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview", "spec": {
            "user": spec.username, "uid": spec.uid, "groups": spec.groups, "extra": spec.extra,
            "resourceAttributes": {"group": "certificates.k8s.io", "version": "*", "verb": "create",
                "resource": "certificatesigningrequests", "subresource": subresource}}});
        let gvr = Gvr::new("authorization.k8s.io", "v1", "subjectaccessreviews");
        let api = DynamicApi::all(self.executor.client(), &gvr);
        let response = api.create(review.to_string().into_bytes(), &WriteParams::default()).await;
        let response = response.map_err(|error| Failure::new("create", "subjectaccessreviews", &error))?;
        let response: coracle_json::Value = coracle_json::from_slice(&response).unwrap_or_default();
        Ok(response["status"]["allowed"] == true)
    }

    async fn update(
        &self,
        request: &CertificateSigningRequest,
        subresource: &str,
    ) -> Result<Option<Duration>, Failure> {
        let api = Api::<CertificateSigningRequest>::all(self.executor.client());
        let object = request.to_value().to_string().into_bytes();
        let response = api.dynamic().update(request.name(), subresource, object, &WriteParams::default()).await;
        response.map(|_| None).map_err(|error| Failure::new("update", "certificatesigningrequests", &error))
    }
}

fn start_cleaner(context: &Context) {
    let queue = Queue::new();
    let requests = context.informers.requests.clone();
    enqueue_changes(&context.tasks, &context.stop, &requests, &queue);
    let plan = move |request: &Request<ObjectKey>| match requests.get_key(&request.key) {
        Some(csr) => certificates::plan_cleanup(&csr, expires(&csr), request.now),
        None => Plan::nothing(),
    };
    let name = "csrcleaner";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}

/// When the certificate of a request expires, if it has one.
fn expires(request: &CertificateSigningRequest) -> Option<Timestamp> {
    let pem = std::str::from_utf8(&request.status.as_ref()?.certificate.as_ref()?.0).ok()?;
    Some(coracle_pki::certificate_info(pem).ok()?.not_after)
}

fn start_tokens(context: &Context) {
    let Ok(key) = TokenKey::load(&context.config.service_account_key_pem) else { return };
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.token_secrets, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.service_accounts, &queue, {
        let secrets = informers.token_secrets.clone();
        move |change: &Change<ServiceAccount>| {
            let of_account = |secret: &Arc<Secret>| secret.annotation(ACCOUNT_NAME) == Some(change.key.name.as_str());
            let secrets = secrets.list_namespace(&change.key.namespace).into_iter().filter(of_account);
            secrets.map(|secret| ObjectKey::new(secret.namespace(), secret.name())).collect()
        }
    });
    context.requeue_with_ca(&informers.token_secrets, &queue);
    let executor = context.executor(TOKEN_CONTROLLER);
    context.spawn(
        TokenController { informers, executor, key, ca: context.ca.clone(), known: Mutex::default() },
        &queue,
        context.workers(Controller::ServiceAccountToken),
    );
}

/// Populates ServiceAccount token Secrets.
struct TokenController {
    informers: Informers,
    executor: PlanExecutor,
    key: TokenKey,
    ca: watch::Receiver<ClusterCa>,
    /// Each Secret as it was last seen, until its account no longer lists it after its deletion.
    known: Mutex<BTreeMap<ObjectKey, Arc<Secret>>>,
}

impl TokenController {
    async fn forget(&self, key: &ObjectKey) -> Result<(), Failure> {
        let Some(gone) = locked(&self.known).get(key).cloned() else { return Ok(()) };
        let name = gone.annotation(ACCOUNT_NAME).unwrap_or_default();
        if let Some(account) = self.informers.service_accounts.get(&key.namespace, name) {
            self.executor.execute(&token_secrets::plan_removal(&account, &gone)).await?;
        }
        locked(&self.known).remove(key);
        Ok(())
    }
}

#[async_trait]
impl Reconcile for TokenController {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        TOKEN_CONTROLLER
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(secret) = self.informers.token_secrets.get_key(&request.key) else {
            return self.forget(&request.key).await.map(|()| None);
        };
        let Some(name) = secret.annotation(ACCOUNT_NAME) else { return Ok(None) };
        locked(&self.known).insert(request.key.clone(), secret.clone());

        let account = self.informers.service_accounts.get(secret.namespace(), name);
        let ca_pem = self.ca.borrow().roots_pem.clone();
        let mut plan = plan_token(account.as_deref(), &secret, &self.key, &ca_pem);
        if matches!(plan.actions().first(), Some(Action::Delete { .. })) {
            // A ServiceAccount created just before its Secret may not be in the cache yet.
            let accounts = Api::<ServiceAccount>::namespaced(self.executor.client(), secret.namespace());
            let account = accounts.get_opt(name).await.map_err(|error| Failure::read("serviceaccounts", &error))?;
            plan = plan_token(account.as_ref(), &secret, &self.key, &ca_pem);
        }
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

fn start_bootstrap_tokens(context: &Context) {
    let queue = Queue::new();
    let tokens = context.informers.token_secrets.clone();
    enqueue_changes(&context.tasks, &context.stop, &tokens, &queue);
    let plan = move |request: &Request<ObjectKey>| match tokens.get_key(&request.key) {
        Some(secret) => bootstrap_tokens::plan(&secret, request.now),
        None => Plan::nothing(),
    };
    let name = "token-cleaner";
    context.spawn(Planned::new(name, context.executor(name), plan), &queue, 1);
}

/// Signs `cluster-info` with every bootstrap token.
fn start_bootstrap_signer(context: &Context) {
    let queue = Queue::new();
    let executor = context.executor("bootstrap-signer");
    let (namespace, name) = bootstrap_tokens::CLUSTER_INFO;
    let only = ListParams::default().fields(&format!("metadata.name={name}"));
    let infos = Informer::start(Api::<ConfigMap>::namespaced(executor.client(), namespace), only, context.stop.clone());
    enqueue_changes(&context.tasks, &context.stop, &infos, &queue);
    let tokens = context.informers.token_secrets.clone();
    enqueue_mapped(&context.tasks, &context.stop, &tokens, &queue, move |_| vec![ObjectKey::new(namespace, name)]);
    let plan = move |request: &Request<ObjectKey>| {
        let Some(info) = infos.get_key(&request.key) else { return Plan::nothing() };
        let secrets = tokens.list_namespace(bootstrap_tokens::NAMESPACE);
        bootstrap_tokens::plan_signatures(
            &info,
            secrets.iter().map(|secret| &**secret),
            request.now,
            &|id, secret, text| BootstrapToken { id: id.to_owned(), secret: secret.to_owned() }.sign_detached(text),
        )
    };
    context.spawn(Planned::new("bootstrap-signer", executor, plan), &queue, 1);
}

fn plan_token(account: Option<&ServiceAccount>, secret: &Secret, key: &TokenKey, ca_pem: &str) -> Plan {
    token_secrets::plan(account, secret, ca_pem, &|account| {
        let account = ObjectRef { name: account.name().to_owned(), uid: account.uid().to_owned() };
        key.sign_legacy(secret.namespace(), secret.name(), &account).ok()
    })
}

#[cfg(test)]
mod tests {
    use k8s_openapi::ByteString;

    use super::*;

    #[test]
    fn populates_token_secrets_and_keeps_existing_tokens() {
        let key = TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key");
        let mut account = ServiceAccount::default();
        account.metadata.name = Some("robot".to_owned());
        account.metadata.uid = Some("u1".to_owned());
        let filled = |token: &str| {
            let mut secret = Secret { type_: Some(token_secrets::TYPE.to_owned()), ..Secret::default() };
            secret.metadata.name = Some("s".to_owned());
            secret.metadata.namespace = Some("d".to_owned());
            secret.data = Some([("token".to_owned(), ByteString(token.as_bytes().to_vec()))].into());
            let plan = plan_token(Some(&account), &secret, &key, "PEM");
            let Some(Action::Update { object, .. }) = plan.actions().first() else { panic!("{plan:?}") };
            Secret::from_value(object).expect("a secret")
        };
        let token_of = |secret: &Secret| {
            let data = secret.data.as_ref().expect("data");
            String::from_utf8(data["token"].0.clone()).expect("text")
        };
        let older = filled("older");
        assert_eq!(token_of(&older), "older");
        let changes = |ca_pem: &str| plan_token(Some(&account), &older, &key, ca_pem).actions().len();
        assert_eq!((changes("PEM"), changes("another")), (0, 1));
        let token = token_of(&filled(""));
        let claims = coracle_pki::Jwt::parse(&token).expect("a token").claims().clone();
        let expected = json!({"iss": "kubernetes/serviceaccount", "sub": "system:serviceaccount:d:robot",
            "kubernetes.io/serviceaccount/namespace": "d", "kubernetes.io/serviceaccount/secret.name": "s",
            "kubernetes.io/serviceaccount/service-account.name": "robot",
            "kubernetes.io/serviceaccount/service-account.uid": "u1"});
        assert_eq!(claims, expected);
    }

    #[tokio::test]
    async fn a_deleted_token_secret_leaves_its_account() {
        use crate::fixtures::{informers, object, typed, with};

        let account = with(object("robot"), "secrets", json!([{"name": "s"}]));
        let secret = with(object("s"), "type", json!(token_secrets::TYPE));
        let secret = with(secret, "metadata.annotations", json!({ACCOUNT_NAME: "robot"}));
        let key = ObjectKey::new("ns", "s");
        let server = coracle_fake_api::Script::default();
        let update = "PUT /api/v1/namespaces/ns/serviceaccounts/robot";
        server.respond(update, object("robot"));
        let controller = TokenController {
            informers: informers(&[("/api/v1/serviceaccounts", account)]).await,
            executor: PlanExecutor::new(&server.client(), "test", Arc::default()),
            key: TokenKey::load(&TokenKey::generate_pem().expect("key")).expect("key"),
            ca: watch::channel(ClusterCa::default()).1,
            known: Mutex::new(BTreeMap::from([(key.clone(), Arc::new(typed(&secret)))])),
        };

        for _ in 0..2 {
            let now = Timestamp::UNIX_EPOCH;
            controller
                .reconcile(Request { key: key.clone(), now, steady: now, failure: None })
                .await
                .expect("no failure");
        }
        assert_eq!(server.bodies(update).len(), 1);
    }
}
