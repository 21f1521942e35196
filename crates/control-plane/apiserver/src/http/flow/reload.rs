//! Reloads FlowSchemas and priority levels when they change, and maintains each FlowSchema's `Dangling` condition.

use std::sync::{Arc, Weak};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Status, Value};
use coracle_plan_flow::{Config, dangling_condition};

use crate::http::server::Server;
use crate::registry::{Ctx, internal, update};
use crate::{storage, time};

const SCHEMAS: &str = "flowcontrol.apiserver.k8s.io/flowschemas";
const LEVELS: &str = "flowcontrol.apiserver.k8s.io/prioritylevelconfigurations";
const MANAGER: &str = "api-priority-and-fairness-config-consumer-v1";

/// Reloads on every change, until the server stops or is dropped.
pub(crate) async fn run_reconciler(server: Weak<Server>) {
    let Some(strong) = server.upgrade() else { return };
    let mut schemas = strong.store.changes(SCHEMAS);
    let mut levels = strong.store.changes(LEVELS);
    let stopping = strong.stopping.clone();
    drop(strong);
    loop {
        schemas.borrow_and_update();
        levels.borrow_and_update();
        let Some(server) = server.upgrade() else { return };
        refresh(&server).await;
        drop(server);
        let changed = tokio::select! {
            changed = schemas.changed() => changed,
            changed = levels.changed() => changed,
            () = stopping.cancelled() => return,
        };
        if changed.is_err() {
            return;
        }
    }
}

/// Loads the configuration from the store and updates the conditions.
pub(crate) async fn refresh(server: &Arc<Server>) {
    let schemas = storage::all_objects(&*server.store, SCHEMAS);
    let levels = storage::all_objects(&*server.store, LEVELS);
    server.flow_control.configure(Config::read(&schemas, &levels));
    let now = time::now_text();
    let updates = schemas.iter().map(async |schema| {
        let level = schema.str_at(&["spec", "priorityLevelConfiguration", "name"]);
        let exists = levels.iter().any(|item| item.name() == level);
        if let Some(desired) = dangling_condition(schema, exists, &now)
            && let Err(status) = set_condition(server, schema, &desired).await
        {
            tracing::warn!(schema = schema.name(), error = %status.message, "failed to update FlowSchema status");
        }
    });
    // Concurrently, so that the store commits them as one batch.
    futures::future::join_all(updates).await;
}

async fn set_condition(server: &Arc<Server>, schema: &Value, desired: &Value) -> Result<(), Status> {
    let ctx = Ctx::internal(Arc::clone(&server.registry));
    let target = internal::target_of(&server.registry, schema)?;
    let mut change = |current: &Value| {
        let mut next = current.clone();
        let others = next.at(&["status", "conditions"]).and_then(Value::as_array).into_iter().flatten();
        let others = others.filter(|item| item.str_at(&["type"]) != "Dangling").cloned();
        let all: Vec<Value> = others.chain([desired.clone()]).collect();
        next["status"]["conditions"] = all.into();
        Ok(next)
    };
    match update::apply(&ctx, &target, "status", &internal::options(MANAGER), &mut change).await {
        Err(status) if status.is("NotFound") => Ok(()),
        other => other.map(drop),
    }
}
