//! Builds the objects of `create deployment`, `create secret` and the like from flags.

use anyhow::{Result, ensure};
use clap::{Args, Subcommand};
use coracle_api_meta::{ObjectExt as _, Value};
use coracle_json::json;

use super::data::{Data, Secret};
use super::job::{CronJob, Job};
use super::network::{Ingress, Service};
use super::policy::{Budget, Priority, Quota};
use super::rbac::{Binding, ClusterRole, Role};
use crate::fields::{named, set_some};
use crate::session::Session;

#[derive(Debug, Subcommand)]
pub enum Generator {
    /// Creates a Deployment.
    #[command(alias = "deploy")]
    Deployment(Deployment),
    /// Creates a namespace.
    #[command(alias = "ns")]
    Namespace {
        /// Name of the namespace.
        name: String,
    },
    /// Creates a ConfigMap.
    #[command(alias = "cm")]
    Configmap(Data),
    /// Creates a Secret.
    #[command(subcommand)]
    Secret(Secret),
    /// Creates a ServiceAccount.
    #[command(alias = "sa")]
    Serviceaccount {
        /// Name of the ServiceAccount.
        name: String,
    },
    /// Creates a Role with one set of verbs.
    Role(Role),
    /// Creates a ClusterRole with one set of verbs.
    Clusterrole(ClusterRole),
    /// Creates a RoleBinding.
    Rolebinding {
        #[command(flatten)]
        binding: Binding,
        /// The Role to bind.
        #[arg(long, value_name = "NAME")]
        role: Option<String>,
    },
    /// Creates a ClusterRoleBinding.
    Clusterrolebinding(Binding),
    /// Creates a Service for the pods with the label `app=NAME`.
    #[command(subcommand, alias = "svc")]
    Service(Service),
    /// Creates an Ingress.
    #[command(alias = "ing")]
    Ingress(Ingress),
    /// Creates a Job.
    Job(Job),
    /// Creates a CronJob.
    #[command(alias = "cj")]
    Cronjob(CronJob),
    /// Creates a PodDisruptionBudget.
    #[command(alias = "pdb")]
    Poddisruptionbudget(Budget),
    /// Creates a PriorityClass.
    #[command(alias = "pc")]
    Priorityclass(Priority),
    /// Creates a ResourceQuota.
    #[command(alias = "resourcequota")]
    Quota(Quota),
}

#[derive(Debug, Args)]
pub struct Deployment {
    /// Name of the Deployment.
    name: String,
    /// Image of a container. May be repeated.
    #[arg(long, required = true, value_delimiter = ',')]
    image: Vec<String>,
    /// Number of pods.
    #[arg(long, short, default_value_t = 1)]
    replicas: u32,
    /// Port that the container exposes.
    #[arg(long)]
    port: Option<u16>,
    /// Command of the container.
    #[arg(last = true)]
    command: Vec<String>,
}

impl Generator {
    pub async fn object(&self, session: &Session, is_offline: bool) -> Result<Value> {
        if is_offline && matches!(self, Self::Role(_) | Self::Clusterrole(_)) {
            session.discover_or_assume().await;
        }
        Ok(match self {
            Self::Deployment(deployment) => deployment.object()?,
            Self::Namespace { name } => {
                json!({"apiVersion": "v1", "kind": "Namespace", "metadata": {"name": name}, "spec": {}, "status": {}})
            }
            Self::Serviceaccount { name } => named("v1", "ServiceAccount", name),
            Self::Configmap(data) => data.config_map()?,
            Self::Secret(secret) => secret.object()?,
            Self::Role(role) => role.object(session.discovery().await?)?,
            Self::Clusterrole(role) => role.object(session.discovery().await?)?,
            Self::Rolebinding { binding, role } => binding.object("RoleBinding", role.as_ref())?,
            Self::Clusterrolebinding(binding) => binding.object("ClusterRoleBinding", None)?,
            Self::Service(service) => service.object()?,
            Self::Ingress(ingress) => ingress.object()?,
            Self::Job(job) => job.object(session).await?,
            Self::Cronjob(job) => job.object()?,
            Self::Poddisruptionbudget(budget) => budget.object()?,
            Self::Priorityclass(class) => class.object(),
            Self::Quota(quota) => quota.object()?,
        })
    }
}

impl Deployment {
    fn object(&self) -> Result<Value> {
        ensure!(
            self.image.len() == 1 || self.command.is_empty(),
            "cannot specify multiple --image options and command"
        );
        let container = |image: &String| {
            let name = image.rsplit('/').next().and_then(|name| name.split([':', '@']).next()).unwrap_or_default();
            let mut container = json!({"name": name.replace(['_', '.'], "-"), "image": image, "resources": {}});
            set_some(&mut container, "command", json!(&self.command));
            container
        };
        let mut containers: Vec<Value> = self.image.iter().map(container).collect();
        if let (Some(first), Some(port)) = (containers.first_mut(), self.port) {
            first["ports"] = json!([{"containerPort": port}]);
        }
        let labels = json!({"app": &self.name});
        let template = json!({"metadata": {"labels": &labels}, "spec": {"containers": containers}});
        Ok(json!({
            "apiVersion": "apps/v1", "kind": "Deployment", "metadata": {"name": &self.name, "labels": &labels}, "status": {},
            "spec": {"replicas": self.replicas, "selector": {"matchLabels": &labels}, "strategy": {}, "template": template},
        }))
    }
}

/// Returns the words with which stock kubectl begins the server's error. For some kinds there are none.
pub fn failure_prefix(object: &Value) -> String {
    match object.kind() {
        "Namespace" | "Role" | "ClusterRole" => String::new(),
        "Secret" => "failed to create secret".to_owned(),
        "Service" => format!("failed to create {} service:", object.str_at(&["spec", "type"])),
        "ResourceQuota" => "failed to create quota:".to_owned(),
        "PodDisruptionBudget" => "failed to create poddisruptionbudgets:".to_owned(),
        kind => format!("failed to create {}:", kind.to_lowercase()),
    }
}
