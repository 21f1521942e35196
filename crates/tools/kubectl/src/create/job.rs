//! Builds the object of `create job`. Source: `kubectl/pkg/cmd/create/create_job.go`.

use anyhow::{Result, bail, ensure};
use clap::Args;
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use super::connection::Connection;
use super::discovery::Discovery;
use super::generate::named;
use super::write::{TargetFlags, set_some};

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
    pub async fn object(&self, connection: &Connection, discovery: &Discovery) -> Result<Value> {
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
                ensure!(self.command.is_empty(), "error: cannot specify --from and command");
                let found = TargetFlags::default().load(connection, discovery, std::slice::from_ref(from)).await?;
                match found.as_slice() {
                    [one] if one.resource.kind == "CronJob" => instantiate(&one.object, &mut job),
                    _ => bail!("error: from must be an existing cronjob"),
                }
            }
            _ => bail!("error: either --image or --from must be specified"),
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
