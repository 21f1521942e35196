//! The scheduler's configuration, read from a KubeSchedulerConfiguration.
//! Source: `pkg/scheduler/apis/config`.

mod args;
mod extender;
mod profile;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use coracle_backoff::Backoff;
use coracle_json::Value;
use serde::Deserialize;
use serde::de::DeserializeOwned;

use crate::info::PodInfo;
use crate::object::Source;
use crate::plugin::Plugin;
use crate::queue::{BACKOFF, ClusterEvent};
pub use extender::{Extender, ExtenderTls, ManagedResource};

/// The `apiVersion` that a configuration file must have.
pub const API_VERSION: &str = "kubescheduler.config.k8s.io/v1";
/// The `kind` that a configuration file must have.
pub const KIND: &str = "KubeSchedulerConfiguration";
/// The name of the default profile, and the `schedulerName` of pods that set none.
pub const DEFAULT_SCHEDULER: &str = "default-scheduler";

/// The top-level fields that [`Config::parse`] reads. The others concern the process.
pub const FIELDS: &[&str] =
    &["extenders", "percentageOfNodesToScore", "podInitialBackoffSeconds", "podMaxBackoffSeconds", "profiles"];

const OTHER_FIELDS: &str = "apiVersion kind clientConnection delayCacheUntilActive enableContentionProfiling \
                            enableProfiling leaderElection parallelism";

/// An invalid or unsupported field.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
#[error("{field}: {problem}")]
pub struct ConfigError {
    /// The path of the field in the file.
    pub field: String,
    /// What is wrong with it.
    pub problem: String,
}

type Result<T> = std::result::Result<T, ConfigError>;

fn invalid(field: impl Into<String>, problem: impl ToString) -> ConfigError {
    ConfigError { field: field.into(), problem: problem.to_string() }
}

fn ensure(holds: bool, field: &str, problem: impl ToString) -> Result<()> {
    if holds { Ok(()) } else { Err(invalid(field, problem)) }
}

fn decode<T: DeserializeOwned + Default>(value: &Value, field: &str) -> Result<T> {
    let mut value = value.clone();
    drop_nulls(&mut value);
    let decoded: Option<T> = coracle_json::from_value(value).map_err(|error| invalid(field, error))?;
    Ok(decoded.unwrap_or_default())
}

/// For upstream, a field with `null` is unset, and its `--write-config-to` writes such fields.
fn drop_nulls(value: &mut Value) {
    match value {
        Value::Object(fields) => fields.retain(|_, field| {
            drop_nulls(field);
            !field.is_null()
        }),
        Value::Array(items) => items.iter_mut().for_each(drop_nulls),
        _ => {}
    }
}

/// How pods are scheduled.
#[derive(Debug, Clone)]
pub struct Config {
    /// At least one, with distinct names.
    pub profiles: Vec<Profile>,
    /// Consulted after the plugins, for all profiles.
    pub extenders: Vec<Extender>,
    /// From `podInitialBackoffSeconds` and `podMaxBackoffSeconds`.
    pub backoff: Backoff,
}

/// The plugins for the pods of one `spec.schedulerName`.
#[derive(Debug, Clone)]
pub struct Profile {
    /// The `schedulerName` that selects the profile.
    pub name: String,
    /// `None` adapts to the size of the cluster.
    pub percentage_of_nodes_to_score: Option<usize>,
    /// How long a binding waits for its volumes.
    pub volume_bind_timeout: Duration,
    /// How long a binding waits for the binding conditions of its devices.
    pub device_bind_timeout: Duration,
    /// The plugins under `disabled` that do not exist, such as those that upstream has removed.
    pub unknown_disabled: BTreeSet<String>,
    pub(crate) honors_gates: bool,
    /// The plugins whose PreFilter runs, and whether their Filter does.
    pub(crate) filters: Vec<(Arc<dyn Plugin>, bool)>,
    pub(crate) post_filters: Vec<Arc<dyn Plugin>>,
    pub(crate) preemption: Option<PreemptionArgs>,
    /// With their weights.
    pub(crate) scores: Vec<(Arc<dyn Plugin>, i64)>,
}

/// Preemption stops searching at the larger of these numbers of candidate nodes.
#[derive(Debug, Clone, Copy)]
pub(crate) struct PreemptionArgs {
    pub percentage: usize,
    pub absolute: usize,
}

impl Profile {
    pub(crate) fn needs<'a>(&'a self, pod: &'a PodInfo) -> impl Iterator<Item = Source> {
        let plugins = self.filters.iter().map(|(plugin, _)| plugin).chain(self.scores.iter().map(|(plugin, _)| plugin));
        plugins.filter_map(|plugin| plugin.needs(pod))
    }

    /// A plugin reserves exactly if it filters.
    pub(crate) fn reservers(&self) -> impl DoubleEndedIterator<Item = &Arc<dyn Plugin>> {
        self.filters.iter().filter(|(_, filters)| *filters).map(|(plugin, _)| plugin)
    }

    /// Returns the events that can change the verdict of the plugins. A new node can for any.
    pub(crate) fn requeue_events(&self, names: &BTreeSet<&'static str>) -> BTreeSet<ClusterEvent> {
        let plugins = self.filters.iter().filter(|(plugin, _)| names.contains(plugin.name()));
        let events = plugins.flat_map(|(plugin, _)| plugin.requeues_on()).copied();
        events.chain((!names.is_empty()).then_some(ClusterEvent::Node)).collect()
    }
}

#[derive(Debug, Default, Deserialize)]
#[serde(default, deny_unknown_fields, rename_all = "camelCase")]
struct ProfileSpec {
    scheduler_name: Option<String>,
    percentage_of_nodes_to_score: Option<i64>,
    plugins: Value,
    plugin_config: Value,
}

impl Default for Config {
    fn default() -> Self {
        Self { profiles: vec![profile::default()], extenders: Vec::new(), backoff: BACKOFF }
    }
}

impl Config {
    /// Reads the [`FIELDS`] of a KubeSchedulerConfiguration. Fails on anything in them that is invalid, unknown or not
    /// supported.
    pub fn parse(document: &Value) -> Result<Self> {
        for (name, _) in document.as_object().into_iter().flatten() {
            let is_known = FIELDS.contains(&name.as_str()) || OTHER_FIELDS.split(' ').any(|other| other == name);
            ensure(is_known, name, "unknown field")?;
        }
        let extenders = extender::parse(&document["extenders"])?;
        let ignored = extenders.iter().flat_map(|extender| &extender.managed_resources);
        let ignored: Vec<String> = ignored.filter(|own| own.ignored_by_scheduler).map(|own| own.name.clone()).collect();
        let field = "percentageOfNodesToScore";
        let shared_percentage = percentage(decode(&document[field], field)?, field)?;
        let mut specs: Vec<Value> = decode(&document["profiles"], "profiles")?;
        if specs.is_empty() {
            specs.push(Value::Null);
        }
        let mut profiles: Vec<Profile> = Vec::new();
        for (index, spec) in specs.iter().enumerate() {
            let path = format!("profiles[{index}]");
            let spec: ProfileSpec = decode(spec, &path)?;
            let mut profile = profile::build(&spec, &ignored, &path)?;
            let name = spec.scheduler_name.or_else(|| (specs.len() == 1).then(|| DEFAULT_SCHEDULER.to_owned()));
            let field = format!("{path}.schedulerName");
            profile.name = name.filter(|name| !name.is_empty()).ok_or_else(|| invalid(&field, "is required"))?;
            ensure(profiles.iter().all(|other| other.name != profile.name), &field, "is used twice")?;
            profile.percentage_of_nodes_to_score = match spec.percentage_of_nodes_to_score {
                None => shared_percentage,
                own => percentage(own, &format!("{path}.percentageOfNodesToScore"))?,
            };
            profiles.push(profile);
        }
        Ok(Self { profiles, extenders, backoff: backoff(document)? })
    }

    /// Returns the index of the profile that is responsible for the pod.
    #[must_use]
    pub fn profile_of(&self, pod: &PodInfo) -> Option<usize> {
        self.profiles.iter().position(|profile| profile.name == pod.scheduler_name())
    }
}

fn percentage(value: Option<i64>, field: &str) -> Result<Option<usize>> {
    let value = value.unwrap_or_default();
    ensure((0..=100).contains(&value), field, "must be from 0 to 100")?;
    Ok((value > 0).then_some(value as usize))
}

fn backoff(document: &Value) -> Result<Backoff> {
    let seconds = |field: &str| decode::<Option<u64>>(&document[field], field).map(|own| own.map(Duration::from_secs));
    let first = seconds("podInitialBackoffSeconds")?.unwrap_or(BACKOFF.first);
    let max = seconds("podMaxBackoffSeconds")?.unwrap_or(BACKOFF.max);
    ensure(!first.is_zero(), "podInitialBackoffSeconds", "must be greater than 0")?;
    ensure(max >= first, "podMaxBackoffSeconds", "must be at least podInitialBackoffSeconds")?;
    Ok(Backoff { first, max })
}
