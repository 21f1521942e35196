//! The list of admission plugins in execution order, and their configuration.
//! Source: `pkg/kubeapiserver/options/plugins.go`, `k8s.io/apiserver/pkg/server/options/admission.go`.

use std::collections::BTreeMap;

use coracle_api_meta::Value;

use super::pod_security;
use super::quota::LimitedResourceRule;

macro_rules! plugins {
    ($($name:ident: $enabled:literal,)*) => {
        /// An admission plugin, named as upstream.
        #[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Hash)]
        pub enum Plugin { $(#[doc = concat!("Upstream's plugin `", stringify!($name), "`.")] $name,)* }

        /// All plugins in execution order, with their names and whether they are enabled by default.
        const ALL: &[(Plugin, &str, bool)] = &[$((Plugin::$name, stringify!($name), $enabled),)*];
    };
}

plugins! {
    AlwaysAdmit: false,
    NamespaceAutoProvision: false,
    NamespaceLifecycle: true,
    NamespaceExists: false,
    LimitPodHardAntiAffinityTopology: false,
    LimitRanger: true,
    ServiceAccount: true,
    // Disabled by default in kube-apiserver, but enabled in any well-configured cluster.
    NodeRestriction: true,
    TaintNodesByCondition: true,
    AlwaysPullImages: false,
    ImagePolicyWebhook: false,
    PodSecurity: true,
    PodNodeSelector: false,
    Priority: true,
    DefaultTolerationSeconds: true,
    PodTolerationRestriction: false,
    EventRateLimit: false,
    ExtendedResourceToleration: false,
    DefaultStorageClass: true,
    StorageObjectInUseProtection: true,
    OwnerReferencesPermissionEnforcement: false,
    PersistentVolumeClaimResize: true,
    RuntimeClass: true,
    CertificateApproval: true,
    CertificateSigning: true,
    ClusterTrustBundleAttest: true,
    CertificateSubjectRestriction: true,
    DefaultIngressClass: true,
    DenyServiceExternalIPs: false,
    PodTopologyLabels: true,
    NodeDeclaredFeatureValidator: true,
    PodResizeValidator: true,
    MutatingAdmissionPolicy: true,
    MutatingAdmissionWebhook: true,
    ValidatingAdmissionPolicy: true,
    ValidatingAdmissionWebhook: true,
    ResourceQuota: true,
    AlwaysDeny: false,
}

/// Why `--enable-admission-plugins` and `--disable-admission-plugins` are rejected.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum SelectionError {
    /// The flag, `enable` or `disable`, names a plugin that does not exist.
    #[error("{0}-admission-plugins plugin {1:?} is unknown")]
    Unknown(&'static str, String),
    /// Both flags name these plugins.
    #[error("[{0}] in enable-admission-plugins and disable-admission-plugins overlapped")]
    Overlap(String),
}

/// Upstream plugins for features that are disabled here. Their names are accepted and have no effect.
const NO_OP_PLUGINS: [&str; 3] = ["PodGroupProtection", "PodGroupWorkloadExists", "JobValidation"];

impl Plugin {
    /// Looks a plugin up by the name that flags use.
    #[must_use]
    pub fn find(name: &str) -> Option<Self> {
        ALL.iter().find(|(_, item, _)| *item == name).map(|(plugin, _, _)| *plugin)
    }

    /// Returns the name that flags and metrics use.
    #[must_use]
    pub fn name(self) -> &'static str {
        ALL.iter().find(|(plugin, _, _)| *plugin == self).map_or("", |(_, name, _)| *name)
    }
}

/// Default `tolerationSeconds` for the not-ready and unreachable taints.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct TolerationSeconds {
    /// For the taint `node.kubernetes.io/not-ready`.
    pub not_ready: i64,
    /// For the taint `node.kubernetes.io/unreachable`.
    pub unreachable: i64,
}

/// PodTolerationRestriction: the default and allowed tolerations for namespaces without annotations.
#[derive(Debug, Clone, Default, PartialEq)]
pub struct Tolerations {
    /// Tolerations that are added to pods.
    pub default: Vec<Value>,
    /// Empty allows all.
    pub allowed: Vec<Value>,
}

/// The enabled plugins and their configuration.
#[derive(Debug, Clone)]
pub struct Settings {
    enabled: Vec<Plugin>,
    /// The configuration of DefaultTolerationSeconds.
    pub toleration_seconds: TolerationSeconds,
    /// The configuration of PodSecurity.
    pub pod_security: pod_security::Settings,
    /// PodNodeSelector: selectors by namespace. The key `clusterDefaultNodeSelector` applies to namespaces without an
    /// annotation.
    pub node_selectors: BTreeMap<String, String>,
    /// The configuration of PodTolerationRestriction.
    pub tolerations: Tolerations,
    /// ResourceQuota: resources that may be consumed only under a quota.
    pub limited: Vec<LimitedResourceRule>,
}

impl Default for Settings {
    fn default() -> Self {
        Self {
            enabled: ALL.iter().filter(|(_, _, enabled)| *enabled).map(|(plugin, _, _)| *plugin).collect(),
            toleration_seconds: TolerationSeconds { not_ready: 300, unreachable: 300 },
            pod_security: pod_security::Settings::default(),
            node_selectors: BTreeMap::new(),
            tolerations: Tolerations::default(),
            limited: Vec::new(),
        }
    }
}

impl Settings {
    /// Enables and disables plugins by name. Errors use upstream's wording, without the program name.
    pub fn select_plugins(&mut self, enable: &[String], disable: &[String]) -> Result<(), SelectionError> {
        for (flag, names) in [("enable", enable), ("disable", disable)] {
            let known = |name: &&String| Plugin::find(name).is_some() || NO_OP_PLUGINS.contains(&name.as_str());
            if let Some(name) = names.iter().find(|name| !known(name)) {
                return Err(SelectionError::Unknown(flag, name.clone()));
            }
        }
        let both: Vec<&str> = enable.iter().filter(|name| disable.contains(name)).map(String::as_str).collect();
        if !both.is_empty() {
            return Err(SelectionError::Overlap(both.join(" ")));
        }
        let has = |names: &[String], name: &str| names.iter().any(|item| item == name);
        let is_selected = |(plugin, name, _): &&(Plugin, &str, bool)| {
            has(enable, name) || (self.is_enabled(*plugin) && !has(disable, name))
        };
        self.enabled = ALL.iter().filter(is_selected).map(|(plugin, _, _)| *plugin).collect();
        Ok(())
    }

    /// Returns whether the plugin runs.
    #[must_use]
    pub fn is_enabled(&self, plugin: Plugin) -> bool {
        self.enabled.contains(&plugin)
    }

    /// Returns the enabled plugins in execution order.
    pub fn plugins(&self) -> impl Iterator<Item = Plugin> + '_ {
        self.enabled.iter().copied()
    }

    /// Returns the names of all plugins and whether each is enabled by default.
    pub fn names() -> impl Iterator<Item = (&'static str, bool)> {
        ALL.iter().map(|(_, name, enabled)| (*name, *enabled)).chain(NO_OP_PLUGINS.into_iter().map(|name| (name, true)))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn selects_plugins_by_name() {
        let choose = |enable: &str, disable: &str| {
            let names = |text: &str| text.split_whitespace().map(str::to_owned).collect::<Vec<_>>();
            let mut settings = Settings::default();
            settings.select_plugins(&names(enable), &names(disable)).map(|()| settings)
        };
        let settings = choose("AlwaysPullImages JobValidation", "Priority").expect("known plugins");
        assert!(settings.is_enabled(Plugin::AlwaysPullImages) && !settings.is_enabled(Plugin::Priority));
        assert!(settings.plugins().is_sorted(), "plugins are in execution order");
        let rejected = |enable, disable| choose(enable, disable).expect_err("rejected").to_string();
        assert_eq!(rejected("X", ""), "enable-admission-plugins plugin \"X\" is unknown");
        assert_eq!(rejected("", "Y"), "disable-admission-plugins plugin \"Y\" is unknown");
        assert_eq!(
            rejected("Priority", "Priority"),
            "[Priority] in enable-admission-plugins and disable-admission-plugins overlapped"
        );
    }
}
