//! The `pluginConfig` of a profile: validates each plugin's arguments and builds the plugins.
//! Source: `pkg/scheduler/apis/config/validation/validation_pluginargs.go`.

use std::sync::Arc;
use std::time::Duration;

use coracle_api_meta::duration::parse_setting;
use coracle_json::Value;
use k8s_openapi::api::core::v1::{self, TopologySpreadConstraint};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{API_VERSION, PreemptionArgs, Result, decode, ensure, invalid};
use crate::plugin::Plugin;
use crate::plugins::balanced_allocation::BalancedAllocation;
use crate::plugins::fit::{Fit, Strategy};
use crate::plugins::inter_pod_affinity::InterPodAffinity;
use crate::plugins::node_affinity::NodeAffinity;
use crate::plugins::topology_spread::{HARD, SOFT, TopologySpread};
use crate::plugins::volume_binding::VolumeBinding;
use crate::plugins::*;

/// The plugins that take arguments.
pub(super) struct Args {
    fit: Arc<Fit>,
    balanced: Arc<BalancedAllocation>,
    node_affinity: Arc<NodeAffinity>,
    spread: Arc<TopologySpread>,
    pod_affinity: Arc<InterPodAffinity>,
    volume_binding: Arc<VolumeBinding>,
    pub preemption: PreemptionArgs,
    pub volume_bind_timeout: Duration,
    pub device_bind_timeout: Duration,
}

fn default_resources() -> Vec<(String, i64)> {
    vec![("cpu".to_owned(), 1), ("memory".to_owned(), 1)]
}

fn fit_ignoring(ignored_resources: Vec<String>) -> Fit {
    let strategy = Strategy::LeastAllocated;
    Fit { strategy, resources: default_resources(), ignored_resources, ignored_groups: Vec::new() }
}

impl Default for Args {
    fn default() -> Self {
        let resources = default_resources().into_iter().map(|(name, _)| name).collect();
        Self {
            fit: Arc::new(fit_ignoring(Vec::new())),
            balanced: Arc::new(BalancedAllocation { resources }),
            node_affinity: Arc::default(),
            spread: Arc::new(TopologySpread::system_default()),
            pod_affinity: Arc::new(InterPodAffinity { hard_affinity_weight: 1, ignores_existing_preferences: false }),
            volume_binding: Arc::default(),
            preemption: PreemptionArgs { percentage: 10, absolute: 100 },
            volume_bind_timeout: Duration::from_secs(600),
            device_bind_timeout: Duration::from_secs(600),
        }
    }
}

/// Declares structs that reject unknown fields and default missing ones.
macro_rules! specs {
    ($($name:ident { $($field:ident: $type:ty),* })*) => {$(
        #[derive(Debug, Default, Deserialize)]
        #[serde(default, deny_unknown_fields, rename_all = "camelCase")]
        struct $name { $($field: $type),* }
    )*};
}

specs! {
    Entry { name: String, args: Value }
    NoArgs {}
    FitArgs { ignored_resources: Vec<String>, ignored_resource_groups: Vec<String>, scoring_strategy: Option<Scoring> }
    Scoring { r#type: String, resources: Vec<Resource>, requested_to_capacity_ratio: Option<Ratio> }
    Resource { name: String, weight: i64 }
    Ratio { shape: Vec<Point> }
    Point { utilization: i64, score: i64 }
    BalancedArgs { resources: Vec<Resource> }
    NodeAffinityArgs { added_affinity: Value }
    SpreadArgs { defaulting_type: Option<String>, default_constraints: Vec<Value> }
    PodAffinityArgs { hard_pod_affinity_weight: Option<i64>, ignore_preferred_terms_of_existing_pods: bool }
    CandidateArgs { min_candidate_nodes_percentage: Option<usize>, min_candidate_nodes_absolute: Option<usize> }
    DeviceArgs { filter_timeout: Option<String>, binding_timeout: Option<String> }
    VolumeBindingArgs { bind_timeout_seconds: Option<u32>, shape: Option<Vec<Point>> }
}

impl Args {
    pub fn parse(list: &Value, ignored: &[String]) -> Result<Self> {
        let mut args = Self { fit: Arc::new(fit_ignoring(ignored.to_vec())), ..Self::default() };
        let entries: Vec<Entry> = decode(list, "pluginConfig")?;
        for (index, Entry { name, args: value }) in entries.iter().enumerate() {
            let field = format!("pluginConfig[{index}]");
            ensure(super::profile::is_known(name), &field, format!("the plugin {name:?} is unknown or not supported"))?;
            ensure(entries[..index].iter().all(|other| other.name != *name), &field, format!("repeats {name}"))?;
            let field = format!("{field}.args");
            args.set(name, &without_type(value, name, &field)?, ignored, &field)?;
        }
        Ok(args)
    }

    fn set(&mut self, name: &str, value: &Value, ignored: &[String], field: &str) -> Result<()> {
        match name {
            NODE_RESOURCES_FIT => self.fit = Arc::new(fit(decode(value, field)?, ignored, field)?),
            BALANCED_ALLOCATION => {
                let resources = resources(decode::<BalancedArgs>(value, field)?.resources, 1, field)?;
                let resources = resources.into_iter().map(|(name, _)| name).collect();
                self.balanced = Arc::new(BalancedAllocation { resources });
            }
            NODE_AFFINITY => self.node_affinity = Arc::new(added_affinity(&decode(value, field)?, field)?),
            POD_TOPOLOGY_SPREAD => self.spread = Arc::new(spread(&decode(value, field)?, field)?),
            INTER_POD_AFFINITY => {
                let args: PodAffinityArgs = decode(value, field)?;
                let hard_affinity_weight = args.hard_pod_affinity_weight.unwrap_or(1);
                ensure(
                    (0..=100).contains(&hard_affinity_weight),
                    field,
                    "hardPodAffinityWeight must be from 0 to 100",
                )?;
                let ignores_existing_preferences = args.ignore_preferred_terms_of_existing_pods;
                self.pod_affinity = Arc::new(InterPodAffinity { hard_affinity_weight, ignores_existing_preferences });
            }
            DEFAULT_PREEMPTION => {
                let args: CandidateArgs = decode(value, field)?;
                let percentage = args.min_candidate_nodes_percentage.unwrap_or(self.preemption.percentage);
                let absolute = args.min_candidate_nodes_absolute.unwrap_or(self.preemption.absolute);
                ensure(percentage <= 100, field, "minCandidateNodesPercentage must be from 0 to 100")?;
                ensure(percentage > 0 || absolute > 0, field, "the two minimums cannot both be 0")?;
                self.preemption = PreemptionArgs { percentage, absolute };
            }
            VOLUME_BINDING => {
                let VolumeBindingArgs { bind_timeout_seconds: seconds, shape } = decode(value, field)?;
                self.volume_binding = Arc::new(VolumeBinding { shape: points(&shape.unwrap_or_default(), field)? });
                self.volume_bind_timeout =
                    seconds.map_or(self.volume_bind_timeout, |own| Duration::from_secs(own.into()));
            }
            DYNAMIC_RESOURCES => {
                let args: DeviceArgs = decode(value, field)?;
                let is_default =
                    args.filter_timeout.is_none_or(|text| parse_setting(&text) == Some(Duration::from_secs(10)));
                ensure(
                    is_default,
                    field,
                    "filterTimeout cannot be changed: the search for devices has a limit of steps",
                )?;
                if let Some(text) = args.binding_timeout {
                    self.device_bind_timeout = parse_setting(&text).unwrap_or_default();
                }
                ensure(
                    self.device_bind_timeout.as_secs() > 0,
                    field,
                    "bindingTimeout must be a duration of at least 1s",
                )?;
            }
            _ => _ = decode::<NoArgs>(value, field)?,
        }
        Ok(())
    }

    /// Returns `None` for the plugins that the planner implements itself.
    pub fn plugin(&self, name: &str) -> Option<Arc<dyn Plugin>> {
        Some(match name {
            NODE_UNSCHEDULABLE => Arc::new(node_unschedulable::NodeUnschedulable),
            NODE_NAME => Arc::new(node_name::NodeName),
            TAINT_TOLERATION => Arc::new(taint_toleration::TaintToleration),
            NODE_AFFINITY => self.node_affinity.clone(),
            NODE_PORTS => Arc::new(node_ports::NodePorts),
            NODE_RESOURCES_FIT => self.fit.clone(),
            VOLUME_RESTRICTIONS => Arc::new(volume_restrictions::VolumeRestrictions),
            NODE_VOLUME_LIMITS => Arc::new(node_volume_limits::NodeVolumeLimits),
            VOLUME_BINDING => self.volume_binding.clone(),
            VOLUME_ZONE => Arc::new(volume_zone::VolumeZone),
            POD_TOPOLOGY_SPREAD => self.spread.clone(),
            INTER_POD_AFFINITY => self.pod_affinity.clone(),
            DYNAMIC_RESOURCES => Arc::new(dynamic_resources::DynamicResources),
            BALANCED_ALLOCATION => self.balanced.clone(),
            IMAGE_LOCALITY => Arc::new(image_locality::ImageLocality),
            NODE_DECLARED_FEATURES => Arc::new(node_declared_features::NodeDeclaredFeatures),
            _ => return None,
        })
    }
}

/// Checks and removes the optional `apiVersion` and `kind` of arguments.
fn without_type(value: &Value, plugin: &str, field: &str) -> Result<Value> {
    let mut value = value.clone();
    for (key, expected) in [("apiVersion", API_VERSION.to_owned()), ("kind", format!("{plugin}Args"))] {
        let found = value.as_object_mut().and_then(|fields| fields.remove(key));
        ensure(
            found.is_none_or(|found| found.as_str() == Some(&expected)),
            field,
            format!("{key} must be {expected}"),
        )?;
    }
    Ok(value)
}

/// Decodes an API type, whose own decoder skips unknown fields.
fn decode_strictly<T: DeserializeOwned + Default + serde::Serialize>(value: &Value, field: &str) -> Result<T> {
    fn unknown_field(given: &Value, known: &Value) -> Option<String> {
        if let (Some(given), Some(known)) = (given.as_array(), known.as_array()) {
            return given.iter().zip(known).find_map(|(given, known)| unknown_field(given, known));
        }
        let mut fields = given.as_object()?.iter().filter(|(_, value)| !value.is_null());
        fields.find_map(|(name, value)| match &known[name.as_str()] {
            known if known.is_null() => Some(name.to_string()),
            known => unknown_field(value, known),
        })
    }
    let decoded: T = decode(value, field)?;
    match unknown_field(value, &coracle_json::to_value(&decoded).map_err(|error| invalid(field, error))?) {
        Some(name) => Err(invalid(field, format!("unknown field `{name}`"))),
        None => Ok(decoded),
    }
}

fn resources(specs: Vec<Resource>, weight_max: i64, field: &str) -> Result<Vec<(String, i64)>> {
    let mut resources: Vec<(String, i64)> = Vec::new();
    for Resource { name, weight } in specs {
        let problem = format!("the weight of {name:?} must be from 1 to {weight_max}");
        ensure((0..=weight_max).contains(&weight), field, problem)?;
        ensure(!name.is_empty(), field, "a resource has no name")?;
        ensure(resources.iter().all(|(other, _)| *other != name), field, format!("repeats the resource {name:?}"))?;
        resources.push((name, weight.max(1)));
    }
    Ok(if resources.is_empty() { default_resources() } else { resources })
}

fn fit(args: FitArgs, ignored: &[String], field: &str) -> Result<Fit> {
    let has_slash = args.ignored_resource_groups.iter().any(|group| group.contains('/'));
    ensure(!has_slash, field, "ignoredResourceGroups must not contain a slash")?;
    let mut fit = fit_ignoring([args.ignored_resources, ignored.to_vec()].concat());
    fit.ignored_groups = args.ignored_resource_groups;
    let Some(scoring) = args.scoring_strategy else { return Ok(fit) };
    let field = &format!("{field}.scoringStrategy");
    fit.resources = resources(scoring.resources, 100, field)?;
    fit.strategy = match (scoring.r#type.as_str(), scoring.requested_to_capacity_ratio) {
        ("LeastAllocated", None) => Strategy::LeastAllocated,
        ("MostAllocated", None) => Strategy::MostAllocated,
        ("RequestedToCapacityRatio", ratio) => {
            let shape = ratio.unwrap_or_default().shape;
            ensure(!shape.is_empty(), field, "requestedToCapacityRatio.shape needs at least one point")?;
            Strategy::RequestedToCapacityRatio(points(&shape, field)?)
        }
        ("LeastAllocated" | "MostAllocated", Some(_)) => {
            return Err(invalid(field, "requestedToCapacityRatio needs the type RequestedToCapacityRatio"));
        }
        _ => return Err(invalid(field, "type must be LeastAllocated, MostAllocated or RequestedToCapacityRatio")),
    };
    Ok(fit)
}

/// Validates a shape, and scales its scores to 100.
fn points(shape: &[Point], field: &str) -> Result<Vec<(i64, i64)>> {
    let is_valid = |point: &Point| (0..=100).contains(&point.utilization) && (0..=10).contains(&point.score);
    ensure(shape.iter().all(is_valid), field, "utilization must be from 0 to 100, and score from 0 to 10")?;
    ensure(shape.is_sorted_by(|a, b| a.utilization < b.utilization), field, "utilization must increase")?;
    Ok(shape.iter().map(|own| (own.utilization, own.score * 10)).collect())
}

fn added_affinity(args: &NodeAffinityArgs, field: &str) -> Result<NodeAffinity> {
    let field = &format!("{field}.addedAffinity");
    let added: v1::NodeAffinity = decode_strictly(&args.added_affinity, field)?;
    let required = added.required_during_scheduling_ignored_during_execution.iter();
    let preferred = || added.preferred_during_scheduling_ignored_during_execution.iter().flatten();
    ensure(preferred().all(|term| (1..=100).contains(&term.weight)), field, "weight must be from 1 to 100")?;
    let terms = required.flat_map(|own| &own.node_selector_terms).chain(preferred().map(|term| &term.preference));
    for rule in terms.flat_map(|term| term.match_expressions.iter().chain(&term.match_fields).flatten()) {
        let is_valid = match (rule.operator.as_str(), rule.values.as_deref().unwrap_or_default()) {
            ("In" | "NotIn", [_, ..]) | ("Exists" | "DoesNotExist", []) => true,
            ("Gt" | "Lt", [bound]) => bound.parse::<i64>().is_ok(),
            _ => false,
        };
        ensure(is_valid, field, format!("invalid operator or values for the key {:?}", rule.key))?;
    }
    Ok(NodeAffinity { added: Some(added) })
}

fn spread(args: &SpreadArgs, field: &str) -> Result<TopologySpread> {
    match args.defaulting_type.as_deref().unwrap_or("System") {
        "System" if args.default_constraints.is_empty() => return Ok(TopologySpread::system_default()),
        "System" => return Err(invalid(field, "defaultConstraints need the defaultingType List")),
        other => ensure(other == "List", field, "defaultingType must be System or List")?,
    }
    let mut defaults: Vec<TopologySpreadConstraint> = Vec::new();
    for (index, value) in args.default_constraints.iter().enumerate() {
        let field = &format!("{field}.defaultConstraints[{index}]");
        let own: TopologySpreadConstraint = decode_strictly(value, field)?;
        ensure(own.max_skew > 0, field, "maxSkew must be greater than 0")?;
        ensure(!own.topology_key.is_empty(), field, "topologyKey is required")?;
        let is_action = [HARD, SOFT].contains(&own.when_unsatisfiable.as_str());
        ensure(is_action, field, format!("whenUnsatisfiable must be {HARD} or {SOFT}"))?;
        let is_derived = own.label_selector.is_none() && own.match_label_keys.is_none();
        ensure(is_derived, field, "must not select pods: the selector is derived for each pod")?;
        let mut policies = own.node_affinity_policy.iter().chain(&own.node_taints_policy);
        ensure(policies.all(|own| own == "Honor" || own == "Ignore"), field, "a node policy must be Honor or Ignore")?;
        let is_same = |other: &TopologySpreadConstraint| {
            other.topology_key == own.topology_key && other.when_unsatisfiable == own.when_unsatisfiable
        };
        ensure(!defaults.iter().any(is_same), field, "repeats a topologyKey and whenUnsatisfiable")?;
        defaults.push(own);
    }
    Ok(TopologySpread { defaults, is_system_default: false })
}
