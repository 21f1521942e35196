//! Builds the objects of `create poddisruptionbudget`, `priorityclass` and `quota`.

use anyhow::{Result, bail};
use clap::Args;
use coracle_api_meta::Value;
use coracle_json::json;

use crate::fields::{int_or_string, label_selector, merge, named, quantities, typed, without_empty};

#[derive(Debug, Args)]
pub struct Budget {
    /// Name of the PodDisruptionBudget.
    name: String,
    /// Label selector of its pods.
    #[arg(long, value_parser = clap::builder::NonEmptyStringValueParser::new())]
    selector: String,
    /// Number or percentage of pods that must stay available.
    #[arg(long, value_name = "PODS")]
    min_available: Option<String>,
    /// Number or percentage of pods that may be unavailable.
    #[arg(long, value_name = "PODS")]
    max_unavailable: Option<String>,
}

#[derive(Debug, Args)]
pub struct Priority {
    /// Name of the PriorityClass.
    name: String,
    /// Priority of its pods.
    #[arg(long, default_value_t = 0)]
    value: i32,
    /// Makes it the class of pods that name none.
    #[arg(long)]
    global_default: bool,
    /// What it is meant for.
    #[arg(long, value_name = "TEXT")]
    description: Option<String>,
    /// Whether its pods evict others.
    #[arg(long, value_name = "POLICY", default_value = "PreemptLowerPriority", value_parser = ["PreemptLowerPriority", "Never"])]
    preemption_policy: String,
}

#[derive(Debug, Args)]
pub struct Quota {
    /// Name of the ResourceQuota.
    name: String,
    /// The limits, such as `cpu=1,pods=5`.
    #[arg(long, value_name = "LIMITS", value_delimiter = ',')]
    hard: Vec<String>,
    /// The objects that it counts, such as `BestEffort`.
    #[arg(long, value_delimiter = ',')]
    scopes: Vec<String>,
}

impl Budget {
    pub fn object(&self) -> Result<Value> {
        let (field, amount) = match (&self.min_available, &self.max_unavailable) {
            (Some(amount), None) => ("minAvailable", amount),
            (None, Some(amount)) => ("maxUnavailable", amount),
            (None, None) => bail!("one of min-available or max-unavailable must be specified"),
            _ => bail!("min-available and max-unavailable cannot be both specified"),
        };
        let mut object = named("policy/v1", "PodDisruptionBudget", &self.name);
        object["spec"] = json!({"selector": label_selector(&self.selector)?, field: int_or_string(amount)});
        typed(&object)
    }
}

impl Priority {
    pub fn object(&self) -> Value {
        let mut object = named("scheduling.k8s.io/v1", "PriorityClass", &self.name);
        let fields = json!({"value": self.value, "globalDefault": self.global_default, "description": &self.description,
            "preemptionPolicy": &self.preemption_policy});
        merge(&mut object, &without_empty(fields));
        object
    }
}

impl Quota {
    pub fn object(&self) -> Result<Value> {
        let mut object = named("v1", "ResourceQuota", &self.name);
        object["spec"] = without_empty(json!({"hard": quantities("--hard", &self.hard)?, "scopes": &self.scopes}));
        typed(&object)
    }
}
