//! The resources that are currently served: those in the built-in catalogue and those defined by CRDs.

use std::collections::HashSet;
use std::sync::{Arc, OnceLock};

use coracle_api_meta::object::ObjectExt;
use coracle_api_meta::{Gvk, Gvr, KubeVersion, Value};
use coracle_api_schema::crd::CompiledSchema;
use coracle_api_types::catalogue::{self, CATALOGUE};
use coracle_store::Store;

use super::crd::Crd;
use super::entry_cache::EntryCache;
use crate::config::runtime_config::{RuntimeConfig, version_rank};

pub(crate) const CRDS: &str = "apiextensions.k8s.io/customresourcedefinitions";

#[derive(Debug, Clone)]
pub(crate) struct Subresource {
    pub name: String,
    pub kind: String,
    /// Empty if it is the same as the resource's.
    pub kind_group_version: String,
    pub verbs: Vec<String>,
}

/// The settings of one version of a custom resource.
#[derive(Debug, Clone)]
pub(crate) struct Custom {
    pub crd: Arc<Crd>,
    /// Index of this version in the CRD.
    pub version: usize,
    pub columns: Vec<Value>,
    pub scale: Option<Value>,
    pub selectable: Vec<String>,
    pub has_status: bool,
    pub deprecated: Option<String>,
}

/// One served version of a resource.
#[derive(Debug, Clone)]
pub(crate) struct Resource {
    pub group: String,
    pub version: String,
    pub plural: String,
    pub kind: String,
    pub list_kind: String,
    pub singular: String,
    pub short_names: Vec<String>,
    pub categories: Vec<String>,
    pub namespaced: bool,
    pub verbs: Vec<String>,
    pub subresources: Vec<Subresource>,
    /// False for reviews and other virtual resources.
    pub stored: bool,
    /// The store collection. All versions of a resource share one, as do both Event APIs.
    pub collection: Arc<str>,
    /// The storage version and kind.
    pub storage: Gvk,
    pub custom: Option<Arc<Custom>>,
    /// The version whose schemas and rules apply. Custom resources have the default, since they are the same in all.
    pub kubernetes: KubeVersion,
    /// Computed on first use.
    pub ids: OnceLock<(Gvk, Gvr)>,
}

impl Resource {
    fn ids(&self) -> &(Gvk, Gvr) {
        let group = &self.group;
        let version = &self.version;
        self.ids.get_or_init(|| (Gvk::new(group, version, &self.kind), Gvr::new(group, version, &self.plural)))
    }

    pub(crate) fn gvr(&self) -> &Gvr {
        &self.ids().1
    }

    pub(crate) fn gvk(&self) -> &Gvk {
        &self.ids().0
    }

    /// Returns the sort key, most selective part first.
    fn path(&self) -> (&str, &str, &str) {
        (&self.plural, &self.group, &self.version)
    }

    pub(crate) fn has_verb(&self, verb: &str) -> bool {
        self.verbs.iter().any(|supported| supported == verb)
    }

    pub(crate) fn subresource(&self, name: &str) -> Option<&Subresource> {
        self.subresources.iter().find(|sub| sub.name == name)
    }

    /// Returns whether this is the storage version.
    pub(crate) fn is_storage_version(&self) -> bool {
        self.storage.version == self.version && self.storage.group == self.group
    }

    /// Returns the compiled schema, if this is a custom resource.
    pub(crate) fn compiled(&self) -> Option<&CompiledSchema> {
        let custom = self.custom.as_ref()?;
        custom.crd.compiled(custom.version)
    }

    pub(crate) fn is(&self, group: &str, plural: &str) -> bool {
        self.group == group && self.plural == plural
    }

    pub(crate) fn is_event(&self) -> bool {
        self.plural == "events" && (self.group.is_empty() || self.group == "events.k8s.io")
    }
}

/// The served resources with a lookup index. Rebuilt whenever a CRD changes.
#[derive(Debug, Default)]
pub(crate) struct Resources {
    pub version: KubeVersion,
    rows: Vec<Arc<Resource>>,
    /// Indexes into `rows`, sorted by `Resource::path`.
    index: Vec<usize>,
}

/// Returns a collection name, such as `pods` or `apps/deployments`.
pub(crate) fn collection(group: &str, plural: &str) -> String {
    if group.is_empty() { plural.to_owned() } else { format!("{group}/{plural}") }
}

/// Returns whether a resource is built in. A CRD with such a name serves nothing and does not own the stored objects.
pub(crate) fn is_built_in(group: &str, plural: &str) -> bool {
    CATALOGUE.iter().any(|resource| resource.group == group && resource.plural == plural)
}

impl Resources {
    fn new(version: KubeVersion, resources: Vec<Arc<Resource>>) -> Self {
        let mut index: Vec<usize> = (0..resources.len()).collect();
        index.sort_by(|a, b| resources[*a].path().cmp(&resources[*b].path()));
        Self { version, rows: resources, index }
    }

    /// Builds the table from the catalogue and the stored CRDs.
    pub(crate) fn with_custom(store: &dyn Store, version: KubeVersion, config: &RuntimeConfig, metrics: bool) -> Self {
        // From now on, responses are encoded with these.
        let _ = coracle_api_schema::builtin_of(version);
        let mut resources: Vec<Arc<Resource>> = CATALOGUE
            .iter()
            .filter(|resource| config.serves(resource, version))
            .map(|resource| Arc::new(built_in(resource, version)))
            .collect();
        if metrics {
            resources.extend(super::metrics_resources::resources(version));
        }
        if resources.iter().any(|resource| &*resource.collection == CRDS) {
            let taken: HashSet<(&str, &str)> =
                resources.iter().map(|resource| (&*resource.group, &*resource.version)).collect();
            let entries = store.local_range(CRDS, "");
            let defined = entries.iter().flat_map(|entry| EntryCache::crd_info(entry).rows.clone());
            // A built-in group version shadows any CRD in it. Source: `k8s.io/apiserver/pkg/server/handler.go`.
            let custom: Vec<Arc<Resource>> =
                defined.filter(|resource| !taken.contains(&(&*resource.group, &*resource.version))).collect();
            resources.extend(custom);
        }
        Self::new(version, resources)
    }

    pub(crate) fn find(&self, group: &str, version: &str, plural: &str) -> Option<Arc<Resource>> {
        let requested = (plural, group, version);
        let position = self.index.partition_point(|at| self.rows[*at].path() <= requested).checked_sub(1)?;
        let resource = self.rows.get(*self.index.get(position)?)?;
        (resource.path() == requested).then(|| Arc::clone(resource))
    }

    /// Returns the resource that serves a kind.
    pub(crate) fn find_kind(&self, gvk: &Gvk) -> Option<Arc<Resource>> {
        let serves = |resource: &&Arc<Resource>| {
            resource.kind == gvk.kind && resource.group == gvk.group && resource.version == gvk.version
        };
        self.rows.iter().find(serves).cloned()
    }

    /// Returns any served version of a resource.
    pub(crate) fn any_version(&self, group: &str, plural: &str) -> Option<Arc<Resource>> {
        self.rows.iter().find(|resource| resource.group == group && resource.plural == plural).cloned()
    }

    pub(crate) fn all(&self) -> &[Arc<Resource>] {
        &self.rows
    }

    /// Returns one resource for each stored collection.
    pub(crate) fn stored(&self) -> impl Iterator<Item = &Arc<Resource>> {
        // The storage version of a built-in resource need not be served.
        let stands_in = |resource: &Arc<Resource>| {
            let Gvk { group, version, .. } = &resource.storage;
            resource.custom.is_none()
                && self.find(group, version, &resource.plural).is_none()
                && self.any_version(group, &resource.plural).is_some_and(|first| Arc::ptr_eq(&first, resource))
        };
        self.rows
            .iter()
            .filter(move |resource| resource.stored && (resource.is_storage_version() || stands_in(resource)))
    }

    /// Returns the groups and their versions in discovery order.
    pub(crate) fn groups(&self) -> Vec<(String, Vec<String>)> {
        let mut groups: Vec<(String, Vec<String>)> = Vec::new();
        for resource in &self.rows {
            let at = groups.iter().position(|(group, _)| *group == resource.group).unwrap_or_else(|| {
                groups.push((resource.group.clone(), Vec::new()));
                groups.len() - 1
            });
            if !groups[at].1.contains(&resource.version) {
                groups[at].1.push(resource.version.clone());
            }
        }
        for (_, versions) in &mut groups {
            versions.sort_by_key(|version| std::cmp::Reverse(version_rank(version)));
        }
        groups
    }
}

fn texts(list: &[&str]) -> Vec<String> {
    list.iter().map(|&text| text.to_owned()).collect()
}

fn built_in(resource: &catalogue::Resource, kubernetes: KubeVersion) -> Resource {
    let storage = super::objects::storage_version(&resource.gvk());
    let stored = resource.verbs.contains(&"get") && resource.plural != "componentstatuses";
    let subresources = resource.subresources.iter().map(|sub| Subresource {
        name: sub.name.to_owned(),
        kind: sub.kind.to_owned(),
        kind_group_version: sub.kind_group_version.to_owned(),
        verbs: texts(sub.verbs),
    });
    Resource {
        group: resource.group.to_owned(),
        version: resource.version.to_owned(),
        plural: resource.plural.to_owned(),
        kind: resource.kind.to_owned(),
        list_kind: format!("{}List", resource.kind),
        singular: resource.singular.to_owned(),
        short_names: texts(resource.short_names),
        categories: texts(resource.categories),
        namespaced: resource.namespaced,
        verbs: texts(resource.verbs),
        subresources: subresources.collect(),
        stored,
        collection: collection(&storage.group, resource.plural).into(),
        storage,
        custom: None,
        kubernetes,
        ids: OnceLock::new(),
    }
}

/// Returns the key of an object within its collection.
pub(crate) fn object_key(namespace: &str, name: &str) -> String {
    if namespace.is_empty() { name.to_owned() } else { [namespace, "/", name].concat() }
}

/// Like [`object_key`], from the object's metadata.
pub(crate) fn object_key_of(object: &Value) -> String {
    object_key(object.namespace(), object.name())
}

/// The resource, namespace and name that a request addresses.
pub(crate) struct Target {
    pub resource: Arc<Resource>,
    pub namespace: String,
    pub name: String,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_are_ranked() {
        let mut versions = ["v1alpha1", "v2", "foo", "v1beta2", "v1", "v1beta1", "v10"];
        versions.sort_by_key(|version| std::cmp::Reverse(version_rank(version)));
        assert_eq!(versions, ["v10", "v2", "v1", "v1beta2", "v1beta1", "v1alpha1", "foo"]);
    }

    #[test]
    fn groups_come_in_discovery_order() {
        let resources = CATALOGUE
            .iter()
            .filter(|resource| resource.is_served_by_default(Default::default()))
            .map(|resource| Arc::new(built_in(resource, KubeVersion::DEFAULT)));
        let groups = Resources::new(KubeVersion::DEFAULT, resources.collect()).groups();
        let first: Vec<&str> = groups.iter().take(4).map(|(group, _)| group.as_str()).collect();
        assert_eq!(first, ["", "apiregistration.k8s.io", "apps", "events.k8s.io"]);
        let autoscaling = groups.iter().find(|(group, _)| group == "autoscaling").expect("group");
        assert_eq!(autoscaling.1, ["v2", "v1"]);
    }
}
