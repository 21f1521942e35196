//! Builds the objects of `create job` and `cronjob`. Source: `kubectl/pkg/cmd/create/create_job.go`.

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use crate::fields::{named, set_some, typed};
use crate::session::Session;

#[derive(Debug, Args)]
pub struct CronJob {
    /// Name of the CronJob.
    name: String,
    /// Image of its container.
    #[arg(long)]
    image: String,
    /// When it runs, such as `*/5 * * * *`.
    #[arg(long)]
    schedule: String,
    /// Restart policy.
    #[arg(long, default_value = "OnFailure", value_parser = ["OnFailure", "Never"])]
    restart: String,
    /// Command of the container.
    #[arg(last = true)]
    command: Vec<String>,
}

impl CronJob {
    pub fn object(&self) -> Result<Value> {
        let container = json!({"name": &self.name, "image": &self.image, "command": &self.command});
        let pod = json!({"spec": {"containers": [container], "restartPolicy": &self.restart}});
        let mut object = named("batch/v1", "CronJob", &self.name);
        object["spec"] = json!({"schedule": &self.schedule, "jobTemplate": {"metadata": {"name": &self.name}, "spec": {"template": pod}}});
        typed(&object)
    }
}

#[derive(Debug, Args)]
pub struct Job {
    /// Name of the Job.
    name: String,
    /// Image of its container.
    #[arg(long)]
    image: Option<String>,
    /// The CronJob whose template to use.
    #[arg(long, value_name = "cronjob/NAME")]
    from: Option<String>,
    /// Command of the container.
    #[arg(last = true)]
    command: Vec<String>,
}

impl Job {
    pub async fn object(&self, session: &Session) -> Result<Value> {
        let mut job = named("batch/v1", "Job", &self.name);
        job["status"] = json!({});
        match (&self.image, &self.from) {
            (Some(image), None) => {
                let mut container = json!({"name": &self.name, "image": image, "resources": {}});
                set_some(&mut container, "command", json!(&self.command));
                let pod = json!({"containers": [container], "restartPolicy": "Never"});
                job["spec"] = json!({"template": {"metadata": {}, "spec": pod}});
            }
            (None, Some(from)) => {
                ensure!(self.command.is_empty(), "cannot specify --from and command");
                let found = crate::selection::one(session, from).await?;
                ensure!(found.resource.kind == "CronJob", "from must be an existing cronjob");
                instantiate(&found.object, &mut job);
            }
            _ => bail!("either --image or --from must be specified"),
        }
        Ok(job)
    }
}

fn instantiate(cron_job: &Value, job: &mut Value) {
    let template = &cron_job["spec"]["jobTemplate"];
    let mut annotations = json!({"cronjob.kubernetes.io/instantiate": "manual"});
    for (key, value) in template.annotations().into_iter().flatten() {
        annotations[key.as_str()] = value.clone();
    }
    let owner = json!({"apiVersion": "batch/v1", "kind": "CronJob", "name": cron_job.name(), "uid": cron_job.uid(),
        "controller": true});
    job.set_meta("annotations", annotations);
    job.set_meta("ownerReferences", vec![owner]);
    set_some(&mut job["metadata"], "labels", template["metadata"]["labels"].clone());
    job["spec"] = template["spec"].clone();
}
