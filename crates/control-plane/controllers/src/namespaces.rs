//! Namespace controllers: the default ServiceAccount, the root CA ConfigMap and deletion.

use std::collections::BTreeMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gvr, ObjectExt, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_client::{Api, Change, Client, DeleteParams, DynamicApi, ListParams};
use coracle_driver::{Failure, PlanExecutor, Planned, Queue, Reconcile, Request, enqueue_changes, enqueue_mapped};
use coracle_plan_controllers::namespace::{self, Content, GracePeriods, Remaining};
use coracle_plan_controllers::{root_ca, serviceaccount};
use coracle_plan_core::Plan;
use coracle_tasks::locked;
use k8s_openapi::api::core::v1::{Namespace, Pod};

use crate::discovery::{self, Resource};
use crate::informers::Informers;
use crate::{Context, Controller, retry};

pub fn start(context: &Context) {
    context.start(Controller::ServiceAccount, start_service_accounts);
    context.start(Controller::RootCaPublisher, start_root_ca);
    context.start(Controller::Namespace, start_deletion);
}

fn namespace_key<K>(change: &Change<K>) -> Vec<ObjectKey> {
    vec![ObjectKey::new("", &change.key.namespace)]
}

fn start_service_accounts(context: &Context) {
    let queue = Queue::new();
    let informers = context.informers.clone();
    enqueue_changes(&context.tasks, &context.stop, &informers.namespaces, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.service_accounts, &queue, |change| {
        if change.new.is_none() { namespace_key(change) } else { Vec::new() }
    });
    let plan = move |request: &Request<ObjectKey>| {
        let Some(namespace) = informers.namespaces.get_key(&request.key) else { return Plan::nothing() };
        serviceaccount::plan(&namespace, |name| informers.service_accounts.get(&request.key.name, name).is_some())
    };
    let name = "serviceaccount-controller";
    context.spawn(
        Planned::new(name, context.executor(name), plan),
        &queue,
        context.workers(Controller::ServiceAccount),
    );
}

fn start_root_ca(context: &Context) {
    if context.ca.borrow().roots_pem.is_empty() {
        return;
    }
    let queue = Queue::new();
    let informers = context.informers.clone();
    let ca = context.ca.clone();
    context.requeue_with_ca(&informers.namespaces, &queue);
    enqueue_changes(&context.tasks, &context.stop, &informers.namespaces, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.config_maps, &queue, namespace_key);
    let plan = move |request: &Request<ObjectKey>| {
        let Some(namespace) = informers.namespaces.get_key(&request.key) else { return Plan::nothing() };
        let existing = informers.config_maps.get(&request.key.name, root_ca::NAME);
        root_ca::plan(&namespace, existing.as_deref(), &ca.borrow().roots_pem)
    };
    let name = "root-ca-certificate-publisher";
    context.spawn(
        Planned::new(name, context.executor(name), plan),
        &queue,
        context.workers(Controller::RootCaPublisher),
    );
}

fn start_deletion(context: &Context) {
    let queue = Queue::new();
    queue.limit_retry_delay(retry::NAMESPACES);
    let informers = context.informers.clone();
    context.resync(&informers.namespaces, &queue, context.config.settings.namespace_sync_period);
    enqueue_changes(&context.tasks, &context.stop, &informers.namespaces, &queue);
    enqueue_mapped(&context.tasks, &context.stop, &informers.pods, &queue, {
        let informers = informers.clone();
        move |change: &Change<Pod>| {
            let terminating =
                informers.namespaces.get("", &change.key.namespace).is_some_and(|namespace| namespace.is_deleting());
            if terminating && change.new.is_none() { namespace_key(change) } else { Vec::new() }
        }
    });
    let executor = context.executor("namespace-controller");
    context.spawn(
        Deletion { client: executor.client().clone(), executor, informers, grace_periods: Mutex::default() },
        &queue,
        context.workers(Controller::Namespace),
    );
}

/// Empties namespaces that are being deleted.
struct Deletion {
    executor: PlanExecutor,
    informers: Informers,
    client: Client,
    grace_periods: Mutex<GracePeriods>,
}

#[async_trait]
impl Reconcile for Deletion {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        "namespace-controller"
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let cached = self.informers.namespaces.get_key(&request.key);
        let terminating = cached.filter(|namespace| namespace::is_terminating(namespace));
        let wait = locked(&self.grace_periods).left(&request.key.name, terminating.as_deref(), request.steady);
        if terminating.is_none() || wait.is_some() {
            return Ok(wait);
        }

        let Some(mut latest) = self.latest(&request.key).await? else { return Ok(None) };
        if let Some(plan) = namespace::mark(&latest) {
            self.executor.execute(&plan).await?;
            match self.latest(&request.key).await? {
                Some(marked) => latest = marked,
                None => return Ok(None),
            }
        }
        let content = self.empty(&request.key.name).await;
        let plan = namespace::plan(&latest, &content, request.now);
        self.executor.execute(&plan).await?;
        Ok(plan.requeue_after)
    }
}

impl Deletion {
    /// Fetches the namespace if it is still terminating. The cache may hold a deleted one whose name has been reused.
    async fn latest(&self, key: &ObjectKey) -> Result<Option<Namespace>, Failure> {
        let found = Api::<Namespace>::all(&self.client).get_opt(&key.name).await;
        let found = found.map_err(|error| Failure::read("namespaces", &error))?;
        Ok(found.filter(namespace::is_terminating))
    }

    /// Deletes the content, pods first and the rest once they are gone, and returns what remains.
    async fn empty(&self, namespace: &str) -> Content {
        let mut content = Content::default();
        let resources = match discovery::preferred(&self.client).await {
            Ok((resources, failed)) => {
                if !failed.is_empty() {
                    let text = failed.join(", ");
                    content.discovery_error =
                        Some(format!("Discovery failed for some groups, {} failing: {text}", failed.len()));
                }
                resources
            }
            Err(error) => {
                content.discovery_error = Some(error.to_string());
                Vec::new()
            }
        };
        let is_deletable = |resource: &&Resource| resource.namespaced && resource.has_verbs(&["delete", "list"]);
        let (pods, rest): (Vec<&Resource>, Vec<&Resource>) =
            resources.iter().filter(is_deletable).partition(|resource| resource.gvr == Gvr::new("", "v1", "pods"));
        for resource in pods {
            self.empty_resource(namespace, resource, &mut content).await;
        }
        content.pods_only = content.remaining.iter().any(|leftover| leftover.count > 0) || !content.errors.is_empty();
        if !content.pods_only {
            for resource in rest {
                self.empty_resource(namespace, resource, &mut content).await;
            }
        }
        content
    }

    async fn empty_resource(&self, namespace: &str, resource: &Resource, content: &mut Content) {
        match self.try_empty(namespace, resource).await {
            Ok(None) => {}
            Ok(Some(leftover)) => {
                if leftover.finalizers.is_empty() && leftover.gvr.resource != "pods" {
                    let gvr = &leftover.gvr;
                    content.errors.push(format!(
                        "unexpected items still remain in namespace: {namespace} for gvr: {}/{}, Resource={}",
                        gvr.group, gvr.version, gvr.resource
                    ));
                }
                content.remaining.push(leftover);
            }
            // The resource may have been removed in the meantime.
            Err(error) if error.is_not_found() => {}
            Err(error) => content.errors.push(error.to_string()),
        }
    }

    async fn try_empty(&self, namespace: &str, resource: &Resource) -> coracle_client::Result<Option<Remaining>> {
        let api = DynamicApi::namespaced(&self.client, &resource.gvr, namespace);
        let list = ListParams::default();
        let items = api.list(&list).await?;
        if items.is_empty() {
            return Ok(None);
        }
        if items.iter().any(|item| item.meta_str("deletionTimestamp").is_empty()) {
            let background = DeleteParams::default().propagation("Background");
            if resource.has_verbs(&["deletecollection"]) {
                api.delete_collection(&background, &list).await?;
            } else {
                for item in &items {
                    match api.delete(item.name(), &background).await {
                        Err(error) if !error.is_not_found() => return Err(error),
                        _ => {}
                    }
                }
            }
        }
        let items = api.list(&list).await?;
        let mut finalizers: BTreeMap<String, usize> = BTreeMap::new();
        for item in &items {
            let names = item.pointer("/metadata/finalizers").and_then(Value::as_array);
            for name in names.into_iter().flatten().filter_map(Value::as_str) {
                *finalizers.entry(name.to_owned()).or_default() += 1;
            }
        }
        Ok((!items.is_empty()).then(|| Remaining { gvr: resource.gvr.clone(), count: items.len(), finalizers }))
    }
}

#[cfg(test)]
mod tests;
