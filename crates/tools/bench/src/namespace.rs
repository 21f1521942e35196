//! Creation and cleanup of the benchmark namespace.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::Gvr;
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, WriteParams};
use coracle_json::{Value, json};

/// The run fails if a terminating namespace is not deleted within this time.
const DELETION_WAIT_MAX: Duration = Duration::from_secs(60);
/// If no controller processes a terminating namespace within this time, assume a bare API server without controllers.
const CONTROLLERS_WAIT_MAX: Duration = Duration::from_secs(15);
const POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Label of namespaces that a run may delete, including those left by an interrupted run.
const MANAGED_BY_LABEL: (&str, &str) = ("app.kubernetes.io/managed-by", "coracle-bench");

pub struct BenchNamespace {
    client: Client,
    name: String,
    /// Whether the benchmark, rather than the user, created the namespace.
    owned: bool,
}

impl BenchNamespace {
    /// Creates the namespace if it is missing, first waiting for a terminating one to be deleted.
    pub async fn acquire(client: &Client, name: &str) -> Result<Self> {
        let (key, value) = MANAGED_BY_LABEL;
        let object =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {key: value}}});
        let mut bench_namespace = Self { client: client.clone(), name: name.to_owned(), owned: true };
        let begin = Instant::now();
        loop {
            match bench_namespace.namespaces().create(object.to_string().into_bytes(), &WriteParams::default()).await {
                Ok(_) => return Ok(bench_namespace),
                Err(error) if error.is_already_exists() => {}
                Err(error) => return Err(error).context("create the namespace"),
            }
            match bench_namespace.get().await? {
                None => {}
                Some(namespace) if namespace.pointer("/metadata/deletionTimestamp").is_none() => {
                    let labels = namespace.pointer("/metadata/labels").and_then(|labels| labels.get(key));
                    bench_namespace.owned = labels.and_then(Value::as_str) == Some(value);
                    return Ok(bench_namespace);
                }
                Some(_) if begin.elapsed() > DELETION_WAIT_MAX => {
                    bail!("namespace {name} is stuck terminating: choose another with --namespace")
                }
                Some(_) => tokio::time::sleep(POLL_INTERVAL).await,
            }
        }
    }

    fn namespaces(&self) -> DynamicApi {
        DynamicApi::all(&self.client, &Gvr::new("", "v1", "namespaces"))
    }

    async fn get(&self) -> Result<Option<Value>> {
        match self.namespaces().get(&self.name).await {
            Ok(bytes) => Ok(Some(coracle_json::from_slice(&bytes)?)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error).context("read the namespace"),
        }
    }

    /// Deletes the objects that benchmark runs created in the namespace.
    pub async fn delete_objects(&self) -> Result<()> {
        let now = DeleteParams::default().grace(0);
        let selector = ListParams::default().labels("app in (bench,bench-pods,bench-fill)");
        for (group, resource) in
            [("apps", "deployments"), ("", "pods"), ("", "configmaps"), ("", "persistentvolumeclaims")]
        {
            let api = DynamicApi::namespaced(&self.client, &Gvr::new(group, "v1", resource), &self.name);
            api.delete_collection(&now, &selector).await.context("delete the benchmark objects")?;
        }
        Ok(())
    }

    /// Deletes the benchmark's objects, and the namespace too unless it is the user's.
    pub async fn clean_up(&self) -> Result<()> {
        self.delete_objects().await?;
        if !self.owned {
            return Ok(());
        }
        match self.namespaces().delete(&self.name, &DeleteParams::default()).await {
            Err(error) if !error.is_not_found() => return Err(error).context("remove the namespace"),
            _ => {}
        }
        let begin = Instant::now();
        while let Some(namespace) = self.get().await? {
            // Conditions show that a controller is processing the namespace and will finish the deletion.
            let has_controller = namespace.pointer("/status/conditions").is_some();
            if !has_controller && begin.elapsed() > CONTROLLERS_WAIT_MAX {
                return self.finalize(namespace).await;
            }
            if begin.elapsed() > DELETION_WAIT_MAX {
                bail!("namespace {} is still terminating", self.name);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        Ok(())
    }

    /// Finalizes the namespace in place of a controller. It is empty, since without controllers nothing else creates
    /// objects in it.
    async fn finalize(&self, mut namespace: Value) -> Result<()> {
        if let Some(spec) = namespace.get_mut("spec") {
            *spec = json!({"finalizers": []});
        }
        let object = namespace.to_string().into_bytes();
        match self.namespaces().update(&self.name, "finalize", object, &WriteParams::default()).await {
            Err(error) if !error.is_not_found() => Err(error).context("remove the namespace"),
            _ => Ok(()),
        }
    }
}
