//! Works out which plugins a profile runs at each extension point.
//! Source: `pkg/scheduler/apis/config/v1/default_plugins.go`, `framework/runtime/framework.go`.

use std::collections::BTreeMap;

use serde::Deserialize;

use super::args::Args;
use super::{DEFAULT_SCHEDULER, Profile, ProfileSpec, Result, decode, ensure, invalid};
use crate::plugins::*;

const MULTI_POINT: &str = "multiPoint";
const POINTS: &str = "preEnqueue queueSort preFilter filter postFilter preScore score reserve permit preBind bind \
    postBind placementGenerate placementScore podGroupPostFilter";

/// The plugins in their default order, with their default weights and extension points.
const PLUGINS: &[(&str, i32, &str)] = &[
    (SCHEDULING_GATES, 1, "preEnqueue"),
    (PRIORITY_SORT, 1, "queueSort"),
    (NODE_UNSCHEDULABLE, 1, "filter"),
    (NODE_NAME, 1, "filter"),
    (TAINT_TOLERATION, 3, "filter preScore score"),
    (NODE_AFFINITY, 2, "preFilter filter preScore score"),
    (NODE_PORTS, 1, "preFilter filter"),
    (NODE_RESOURCES_FIT, 1, "preFilter filter preScore score"),
    (VOLUME_RESTRICTIONS, 1, "preFilter filter"),
    (NODE_VOLUME_LIMITS, 1, "preFilter filter"),
    (VOLUME_BINDING, 1, "preFilter filter preScore score reserve preBind"),
    (VOLUME_ZONE, 1, "preFilter filter"),
    (POD_TOPOLOGY_SPREAD, 2, "preFilter filter preScore score"),
    (INTER_POD_AFFINITY, 2, "preFilter filter preScore score"),
    (DYNAMIC_RESOURCES, 2, "preEnqueue preFilter filter postFilter score reserve preBind"),
    (DEFAULT_PREEMPTION, 1, "preEnqueue postFilter"),
    (BALANCED_ALLOCATION, 1, "preScore score"),
    (IMAGE_LOCALITY, 1, "score"),
    (DEFAULT_BINDER, 1, "bind"),
    (NODE_DECLARED_FEATURES, 1, "preFilter filter"),
];

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginSet {
    enabled: Vec<PluginRef>,
    disabled: Vec<PluginRef>,
}

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, deny_unknown_fields)]
struct PluginRef {
    name: String,
    weight: Option<i32>,
}

impl PluginSet {
    fn disables(&self, name: &str) -> bool {
        self.disabled.iter().any(|plugin| plugin.name == name || plugin.name == "*")
    }
}

fn has(plugins: &[PluginRef], name: &str) -> bool {
    plugins.iter().any(|plugin| plugin.name == name)
}

pub(super) fn is_known(name: &str) -> bool {
    PLUGINS.iter().any(|(known, ..)| *known == name)
}

fn implements(name: &str, point: &str) -> bool {
    PLUGINS.iter().any(|(known, _, points)| *known == name && points.split(' ').any(|own| own == point))
}

/// The `plugins` of a profile, by extension point.
#[derive(Default)]
struct Selection(BTreeMap<String, PluginSet>);

impl Selection {
    fn validate(&self, path: &str) -> Result<()> {
        for (point, set) in &self.0 {
            let field = format!("{path}.{point}");
            let is_point = point == MULTI_POINT || POINTS.split(' ').any(|known| known == point);
            ensure(is_point, &field, "is not a supported extension point")?;
            for PluginRef { name, .. } in &set.enabled {
                ensure(is_known(name), &field, format!("the plugin {name:?} is unknown or not supported"))?;
            }
            for (index, PluginRef { name, weight }) in set.enabled.iter().enumerate() {
                let fits = point == MULTI_POINT || implements(name, point);
                ensure(fits, &field, format!("{name} is not a {point} plugin"))?;
                ensure(!has(&set.enabled[..index], name), &field, format!("{name} is enabled twice"))?;
                ensure(weight.is_none_or(|weight| weight >= 0), &field, format!("{name} has a negative weight"))?;
            }
        }
        for (point, name) in [("queueSort", PRIORITY_SORT), ("bind", DEFAULT_BINDER)] {
            ensure(has(&self.at(point), name), &format!("{path}.{point}"), format!("{name} must be enabled"))?;
        }
        // A filter without these would decide on data that it does not have, or not keep its promise.
        for PluginRef { name, .. } in self.at("filter") {
            for point in ["preFilter", "reserve", "preBind"].into_iter().filter(|point| implements(&name, point)) {
                let problem = format!("{name} must be enabled while it is a filter");
                ensure(has(&self.at(point), &name), &format!("{path}.{point}"), problem)?;
            }
        }
        Ok(())
    }

    /// Merges the `multiPoint` set into the defaults.
    fn everywhere(&self) -> Vec<PluginRef> {
        let set = self.0.get(MULTI_POINT).cloned().unwrap_or_default();
        let mut plugins = Vec::new();
        for (name, weight, _) in PLUGINS.iter().filter(|(name, ..)| !set.disables(name)) {
            let custom = set.enabled.iter().find(|plugin| plugin.name == *name).cloned();
            plugins.push(custom.unwrap_or_else(|| PluginRef { name: (*name).to_owned(), weight: Some(*weight) }));
        }
        let added: Vec<PluginRef> = set.enabled.into_iter().filter(|plugin| !has(&plugins, &plugin.name)).collect();
        plugins.extend(added);
        plugins
    }

    /// Returns the plugins of an extension point: its own that override one of `multiPoint`, the others of `multiPoint`,
    /// and the rest of its own.
    fn at(&self, point: &str) -> Vec<PluginRef> {
        let set = self.0.get(point).cloned().unwrap_or_default();
        let mut shared = self.everywhere();
        shared.retain(|plugin| implements(&plugin.name, point) && !set.disables(&plugin.name));
        let (mut plugins, added): (Vec<_>, Vec<_>) = set.enabled.into_iter().partition(|own| has(&shared, &own.name));
        shared.retain(|plugin| !has(&plugins, &plugin.name));
        plugins.extend(shared.into_iter().chain(added));
        plugins
    }

    fn profile(&self, args: &Args) -> Profile {
        let filters = self.at("filter");
        let post_filters = self.at("postFilter");
        let only_pre_filters = self.at("preFilter").into_iter().filter(|plugin| !has(&filters, &plugin.name));
        let filters = filters.iter().cloned().map(|own| (own, true)).chain(only_pre_filters.map(|own| (own, false)));
        let weighted = |own: &PluginRef| Some((args.plugin(&own.name)?, own.weight.unwrap_or(1).max(1).into()));
        let disabled = self.0.values().flat_map(|set| &set.disabled).map(|own| own.name.clone());
        Profile {
            name: DEFAULT_SCHEDULER.to_owned(),
            percentage_of_nodes_to_score: None,
            volume_bind_timeout: args.volume_bind_timeout,
            device_bind_timeout: args.device_bind_timeout,
            unknown_disabled: disabled.filter(|name| name != "*" && !is_known(name)).collect(),
            honors_gates: has(&self.at("preEnqueue"), SCHEDULING_GATES),
            filters: filters.filter_map(|(own, filters)| Some((args.plugin(&own.name)?, filters))).collect(),
            preemption: has(&post_filters, DEFAULT_PREEMPTION).then_some(args.preemption),
            post_filters: post_filters.iter().filter_map(|own| args.plugin(&own.name)).collect(),
            scores: self.at("score").iter().filter_map(weighted).collect(),
        }
    }
}

pub(super) fn default() -> Profile {
    Selection::default().profile(&Args::default())
}

/// `ignored` are the resources that extenders check instead of NodeResourcesFit.
pub(super) fn build(spec: &ProfileSpec, ignored: &[String], path: &str) -> Result<Profile> {
    let field = format!("{path}.plugins");
    let selection = Selection(decode(&spec.plugins, &field)?);
    selection.validate(&field)?;
    let args = Args::parse(&spec.plugin_config, ignored)
        .map_err(|error| invalid(format!("{path}.{}", error.field), error.problem))?;
    Ok(selection.profile(&args))
}
