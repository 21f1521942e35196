//! Creation and cleanup of the benchmark namespace.

use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::Gvr;
use coracle_client::{Client, DeleteParams, DynamicApi, ListParams, WriteParams};
use coracle_json::{Value, json};

/// The run fails if a terminating namespace is not deleted within this time.
const GONE_WAIT_MAX: Duration = Duration::from_secs(60);
/// If no controller processes a terminating namespace within this time, assume a bare API server without controllers.
const CONTROLLERS_WAIT_MAX: Duration = Duration::from_secs(10);
const LOOK_EVERY: Duration = Duration::from_millis(50);
/// Label of namespaces that a run may delete, including those left by an interrupted run.
const MADE_BY: (&str, &str) = ("app.kubernetes.io/managed-by", "coracle-bench");

pub struct Place {
    client: Client,
    name: String,
    /// Whether the benchmark, rather than the user, created the namespace.
    own: bool,
}

impl Place {
    /// Creates the namespace if it is missing, first waiting for a terminating one to be deleted.
    pub async fn take(client: &Client, name: &str) -> Result<Self> {
        let (key, value) = MADE_BY;
        let object =
            json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name, "labels": {key: value}}});
        let mut place = Self { client: client.clone(), name: name.to_owned(), own: true };
        let begin = Instant::now();
        loop {
            match place.namespaces().create(object.to_string().into_bytes(), &WriteParams::default()).await {
                Ok(_) => return Ok(place),
                Err(error) if error.is_already_exists() => {}
                Err(error) => return Err(error).context("create the namespace"),
            }
            match place.found().await? {
                None => {}
                Some(found) if found.pointer("/metadata/deletionTimestamp").is_none() => {
                    let labels = found.pointer("/metadata/labels").and_then(|labels| labels.get(key));
                    place.own = labels.and_then(Value::as_str) == Some(value);
                    return Ok(place);
                }
                Some(_) if begin.elapsed() > GONE_WAIT_MAX => {
                    bail!("namespace {name} is being removed and does not go: choose another with --namespace")
                }
                Some(_) => tokio::time::sleep(LOOK_EVERY).await,
            }
        }
    }

    fn namespaces(&self) -> DynamicApi {
        DynamicApi::all(&self.client, &Gvr::new("", "v1", "namespaces"))
    }

    async fn found(&self) -> Result<Option<Value>> {
        match self.namespaces().get(&self.name).await {
            Ok(bytes) => Ok(Some(coracle_json::from_slice(&bytes)?)),
            Err(error) if error.is_not_found() => Ok(None),
            Err(error) => Err(error).context("read the namespace"),
        }
    }

    /// Deletes the objects that benchmark runs created in the namespace.
    pub async fn sweep(&self) -> Result<()> {
        let now = DeleteParams::default().grace(0);
        let mine = ListParams::default().labels("app in (bench,bench-pods)");
        for resource in ["pods", "configmaps"] {
            let api = DynamicApi::namespaced(&self.client, &Gvr::new("", "v1", resource), &self.name);
            api.delete_collection(&now, &mine).await.context("remove the objects of a run")?;
        }
        Ok(())
    }

    /// Deletes the benchmark's objects, and the namespace too unless it is the user's.
    pub async fn leave(&self) -> Result<()> {
        self.sweep().await?;
        if !self.own {
            return Ok(());
        }
        match self.namespaces().delete(&self.name, &DeleteParams::default()).await {
            Err(error) if !error.is_not_found() => return Err(error).context("remove the namespace"),
            _ => {}
        }
        let begin = Instant::now();
        while let Some(found) = self.found().await? {
            // Conditions show that a controller is processing the namespace and will finish the deletion.
            let noticed = found.pointer("/status/conditions").is_some();
            if !noticed && begin.elapsed() > CONTROLLERS_WAIT_MAX {
                return self.finalize(found).await;
            }
            if begin.elapsed() > GONE_WAIT_MAX {
                bail!("namespace {} is still being removed", self.name);
            }
            tokio::time::sleep(LOOK_EVERY).await;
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
