//! The StorageVersionMigration controller. A key is a resource, and a reconcile rewrites one page of its objects.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::Duration;

use async_trait::async_trait;
use coracle_api_meta::{Gvk, Gvr, ObjectKey, Value};
use coracle_api_types::Object;
use coracle_client::{DynamicApi, Error, Informer, ListParams, Patch, PatchParams, WriteParams};
use coracle_driver::{Failure, PlanExecutor, Queue, Reconcile, Request, enqueue_mapped};
use coracle_json::json;
use coracle_plan_controllers::migration;
use coracle_tasks::locked;
use jiff::Timestamp;
use k8s_openapi::api::storagemigration::v1::StorageVersionMigration;
use serde::Deserialize;

use crate::discovery::{self, Resource};
use crate::{Context, Controller};

const NAME: &str = "storage-version-migrator-controller";
/// Few, since each object may be large, and each write may wait for webhooks.
const PAGE_OBJECTS_MAX: u32 = 25;
/// The status reports progress after this many objects.
const REPORT_OBJECTS: usize = 1000;

pub async fn start(mut context: Context) {
    let migrations = context.add_informer::<StorageVersionMigration>("").await;
    let queue = Queue::new();
    enqueue_mapped(&context.tasks, &context.stop, &migrations, &queue, |change| {
        change.old.iter().chain(&change.new).map(|own| ObjectKey::new("", migration::resource_of(own))).collect()
    });

    let migrator = Migrator { migrations, executor: context.executor(NAME), cursors: Mutex::default() };
    context.spawn(migrator, &queue, context.workers(Controller::StorageVersionMigrator));
}

struct Migrator {
    migrations: Informer<StorageVersionMigration>,
    executor: PlanExecutor,
    cursors: Mutex<HashMap<ObjectKey, Cursor>>,
}

/// How far a migration has come. Without one, it lists from the start.
#[derive(Clone)]
struct Cursor {
    uid: String,
    gvr: Gvr,
    kind: String,
    continue_token: String,
    objects: usize,
}

/// Why a page was not completed.
enum Halt {
    /// The same page is tried again.
    Retry(Failure),
    /// The cursor is void.
    Restart(Failure),
    /// The resource may yet appear.
    Wait(Duration),
    /// The migration has failed.
    Fail(String),
}

impl From<Failure> for Halt {
    fn from(failure: Failure) -> Self {
        Self::Retry(failure)
    }
}

impl Halt {
    fn of(verb: &'static str, gvr: &Gvr, error: &Error) -> Self {
        let failure = Failure::new(verb, &gvr.resource, error);
        match error.status() {
            // The resource may now be served in another version.
            _ if error.is_not_found() || error.is_expired() => Self::Restart(failure),
            Some(status) if !migration::is_transient(status.code) => {
                Self::Fail(format!("migration encountered unhandled error: {}", status.message))
            }
            _ => Self::Retry(failure),
        }
    }
}

#[derive(Deserialize, Default)]
#[serde(default)]
struct Page {
    metadata: Metadata,
    items: Option<Vec<Item>>,
}

#[derive(Deserialize)]
struct Item {
    metadata: Metadata,
}

/// Of a list or of an object.
#[derive(Deserialize, Default)]
#[serde(default, rename_all = "camelCase")]
struct Metadata {
    namespace: String,
    name: String,
    uid: String,
    resource_version: String,
    #[serde(rename = "continue")]
    continue_token: String,
}

#[async_trait]
impl Reconcile for Migrator {
    type Key = ObjectKey;

    fn name(&self) -> &str {
        NAME
    }

    async fn reconcile(&self, request: Request<ObjectKey>) -> Result<Option<Duration>, Failure> {
        let mut cursor = locked(&self.cursors).remove(&request.key);
        let all = self.migrations.list();
        let Some(current) = migration::current(&all, &request.key.name) else { return Ok(None) };
        cursor.take_if(|cursor| cursor.uid != current.uid());

        let (outcome, cursor) = match self.advance(current, cursor.clone(), request.now).await {
            Ok(next) => (Ok(Some(Duration::ZERO)), next),
            Err(Halt::Retry(failure)) => (Err(failure), cursor),
            Err(Halt::Restart(failure)) => (Err(failure), None),
            Err(Halt::Wait(wait)) => (Ok(Some(wait)), None),
            Err(Halt::Fail(error)) => (self.finish(current, Some(&error), request.now).await.map(|()| None), cursor),
        };
        locked(&self.cursors).extend(cursor.map(|cursor| (request.key, cursor)));
        outcome
    }
}

impl Migrator {
    /// Takes one step, and returns the cursor unless that was the last.
    async fn advance(
        &self,
        current: &StorageVersionMigration,
        cursor: Option<Cursor>,
        now: Timestamp,
    ) -> Result<Option<Cursor>, Halt> {
        let mut cursor = match cursor {
            Some(cursor) => cursor,
            None => {
                let Resource { gvr, kind, .. } = self.discover(current, now).await?;
                Cursor { uid: current.uid().to_owned(), gvr, kind, continue_token: String::new(), objects: 0 }
            }
        };
        let Some(begun_at) = migration::begun_at(current) else {
            self.begin(current, &cursor.gvr, now).await?;
            return Ok(Some(cursor));
        };

        let page = self.list(&cursor.gvr, &cursor.continue_token, PAGE_OBJECTS_MAX).await?;
        let items = page.items.unwrap_or_default();
        for item in items.iter().filter(|item| migration::is_due(&item.metadata.resource_version, begun_at)) {
            self.rewrite(&cursor, &item.metadata).await?;
        }
        if page.metadata.continue_token.is_empty() {
            self.finish(current, None, now).await?;
            return Ok(None);
        }

        let reports = cursor.objects / REPORT_OBJECTS;
        cursor.objects += items.len();
        cursor.continue_token = page.metadata.continue_token;
        if cursor.objects / REPORT_OBJECTS > reports {
            self.executor.execute(&migration::progress(current, cursor.objects, now)).await?;
        }
        Ok(Some(cursor))
    }

    async fn discover(&self, current: &StorageVersionMigration, now: Timestamp) -> Result<Resource, Halt> {
        let discovered = discovery::preferred(self.executor.client()).await;
        let (resources, failed) = discovered.map_err(|error| Failure::read("discovery", &error))?;
        let wanted = current.spec.clone().unwrap_or_default().resource;
        let found =
            resources.into_iter().find(|own| own.gvr.group == wanted.group && own.gvr.resource == wanted.resource);

        match found {
            Some(resource) if resource.has_verbs(&migration::VERBS) => Ok(resource),
            Some(resource) => Err(Halt::Fail(format!(
                "resource {:?} does not support discovery operations: [{}]",
                resource.gvr.group_resource(),
                migration::VERBS.join(" ")
            ))),
            None => Err(match failed.into_iter().find(|text| text.starts_with(&format!("{}/", wanted.group))) {
                Some(message) => Failure::read("discovery", &Error::Config(message)).into(),
                None => migration::discovery_retry(current, now)
                    .map_or_else(|| Halt::Fail("resource does not exist in discovery".to_owned()), Halt::Wait),
            }),
        }
    }

    async fn begin(&self, current: &StorageVersionMigration, gvr: &Gvr, now: Timestamp) -> Result<(), Halt> {
        if let Some(crd) = self.crd(current).await? {
            self.executor.execute(&migration::mark_crd(current, &crd, now)).await?;
        }

        let version = self.list(gvr, "", 1).await?.metadata.resource_version;
        if version.parse::<u64>().is_err() {
            return Err(Halt::Fail(format!("latest resourceVersion for {} is not valid", gvr.group_resource())));
        }
        Ok(self.executor.execute(&migration::begin(current, &version, now)).await?)
    }

    async fn finish(
        &self,
        current: &StorageVersionMigration,
        error: Option<&str>,
        now: Timestamp,
    ) -> Result<(), Failure> {
        let crd = self.crd(current).await?;
        self.executor.execute(&migration::finish(current, crd.as_ref(), error, now)).await
    }

    async fn crd(&self, current: &StorageVersionMigration) -> Result<Option<Value>, Failure> {
        let api = DynamicApi::all(self.executor.client(), &migration::crds());
        match self.executor.client().get_json(&api.path(&migration::resource_of(current), "")).await {
            Ok(crd) => Ok(Some(crd)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(Failure::read("customresourcedefinitions", &error)),
        }
    }

    async fn list(&self, gvr: &Gvr, continue_token: &str, limit: u32) -> Result<Page, Halt> {
        let api = DynamicApi::all(self.executor.client(), gvr);
        let mut params = ListParams { limit, continue_token: continue_token.to_owned(), ..ListParams::default() };
        let mut response = api.list_page(&params).await;

        // The list need not be consistent, so it can go on from the same key in the current state.
        if let Err(error) = &response
            && let Some(status) = error.status().filter(|status| !status.metadata.continue_.is_empty())
        {
            params.continue_token.clone_from(&status.metadata.continue_);
            response = api.list_page(&params).await;
        }

        let page = response.and_then(|bytes| Ok(coracle_json::from_slice(&bytes)?));
        page.map_err(|error| Halt::of("read", gvr, &error))
    }

    /// Applies no field. The server stores the object again if its version or encryption is outdated.
    async fn rewrite(&self, Cursor { gvr, kind, .. }: &Cursor, object: &Metadata) -> Result<(), Halt> {
        let api = DynamicApi::namespaced(self.executor.client(), gvr, &object.namespace);
        // The UID makes it a conflict if the object was deleted, and the resource version if it was written.
        let metadata = json!({"name": object.name, "uid": object.uid, "resourceVersion": object.resource_version});
        let api_version = Gvk::new(&gvr.group, &gvr.version, kind).api_version();
        let patch = Patch::Apply(json!({"apiVersion": api_version, "kind": kind, "metadata": metadata}));
        let write = WriteParams { field_manager: NAME.to_owned(), ..WriteParams::default() };
        let Err(error) = api.patch(&object.name, "", &patch, &PatchParams { write, force: false }).await else {
            return Ok(());
        };

        // An aggregated server may answer 404. One that does not name the object is about its resource or namespace.
        let details = error.status().and_then(|status| status.details.as_ref());
        let is_gone = error.is_not_found() && details.is_some_and(|details| details.name == object.name);
        if is_gone || error.is_conflict() { Ok(()) } else { Err(Halt::of("patch", gvr, &error)) }
    }
}
