//! The cleaner of unused token Secrets.

use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::ObjectKey;
use coracle_api_types::Object;
use coracle_client::{Api, Change};
use coracle_driver::{Failure, PlanExecutor, Queue, Reconcile, Request, enqueue_mapped};
use coracle_plan_controllers::legacy_tokens;
use k8s_openapi::api::core::v1::{ConfigMap, Secret};

use crate::Context;
use crate::informers::Informers;

const NAME: &str = "legacy-service-account-token-cleaner";
const TRACKING: &str = "kube-apiserver-legacy-service-account-token-tracking";
const INTERVAL: Duration = Duration::from_secs(24 * 3600);

pub fn start(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    // Not on updates: a user who removes the label of an invalid token needs time to use it.
    enqueue_mapped(&context.tasks, &context.stop, &informers.token_secrets, &queue, |change: &Change<Secret>| {
        if change.old.is_none() { vec![change.key.clone()] } else { Vec::new() }
    });

    let period = context.config.settings.legacy_token_period;
    context.spawn(Cleaner { informers, executor: context.executor(NAME), period }, &queue, 1);
}

struct Cleaner {
    informers: Informers,
    executor: PlanExecutor,
    period: Duration,
}

#[async_trait]
impl Reconcile for Cleaner {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        NAME
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let Some(secret) = self.informers.token_secrets.get_key(&request.key) else { return Ok(None) };
        let Some(name) = legacy_tokens::account_of(&secret) else { return Ok(None) };
        let account = self.informers.service_accounts.get(secret.namespace(), name);
        if !account.is_some_and(|account| legacy_tokens::is_unused(&secret, &account, self.period, request.now)) {
            return Ok(Some(INTERVAL));
        }

        let config_maps = Api::<ConfigMap>::namespaced(self.executor.client(), "kube-system");
        let tracking = config_maps.get_opt(TRACKING).await.map_err(|error| Failure::read("configmaps", &error))?;
        let since = tracking.and_then(|tracking| tracking.data?.remove("since")).unwrap_or_default();

        let pods = self.informers.pods.list_namespace(secret.namespace());
        self.executor.execute(&legacy_tokens::plan(&secret, &pods, &since, self.period, request.now)).await?;
        Ok(Some(INTERVAL))
    }
}
