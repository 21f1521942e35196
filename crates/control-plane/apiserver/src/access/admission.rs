//! Which admission plugins run, and with what settings.
//! Source: `--enable-admission-plugins` and its like, `apiserver.config.k8s.io AdmissionConfiguration`.

use std::collections::{BTreeMap, HashSet};
use std::path::Path;
use std::time::Duration;

use coracle_api_access::admission::pod_security::{self, Level, LevelVersion, Policy, Version};
use coracle_api_access::admission::quota::Limited;
use coracle_api_access::admission::{Plugin, Settings, TolerationSeconds, Tolerations, is_toleration};
use coracle_api_meta::{FieldError, FieldPath, Value, names};
use coracle_client::{ClientConfig, Kubeconfig};
use serde::Deserialize;
use serde::de::DeserializeOwned;

use super::{AccessError, read, read_plain};

const CONFIG: [&str; 2] = ["apiserver.config.k8s.io/v1", "apiserver.k8s.io/v1alpha1"];
const POD_SECURITY: [&str; 3] = [
    "pod-security.admission.config.k8s.io/v1",
    "pod-security.admission.config.k8s.io/v1beta1",
    "pod-security.admission.config.k8s.io/v1alpha1",
];
const QUOTA: [&str; 2] = ["resourcequota.admission.k8s.io/v1beta1", "resourcequota.admission.k8s.io/v1alpha1"];
const QUOTA_V1: [&str; 1] = ["apiserver.config.k8s.io/v1"];
const TOLERATIONS: [&str; 1] = ["podtolerationrestriction.admission.k8s.io/v1alpha1"];
const EVENT_RATES: [&str; 1] = ["eventratelimit.admission.k8s.io/v1alpha1"];
const HOOKS: [&str; 1] = ["apiserver.config.k8s.io/v1"];
const HOOKS_V1ALPHA1: [&str; 1] = ["apiserver.config.k8s.io/v1alpha1"];
/// Keys that a limit of events remembers. Source: `defaultCacheSize`.
const KEYS_MAX: usize = 4096;

/// The names of all admission plugins, and whether each runs when nothing is said.
pub fn admission_plugins() -> impl Iterator<Item = (&'static str, bool)> {
    Settings::names()
}

/// A checked configuration.
#[derive(Clone, Default)]
pub struct Admission {
    pub(crate) settings: Settings,
    pub(crate) event_limits: Vec<EventLimit>,
    pub(crate) image_policy: Option<ImagePolicy>,
    pub(crate) mutating_users: HookUsers,
    pub(crate) validating_users: HookUsers,
}

/// What flags say. Empty lists change nothing.
#[derive(Debug, Clone, Default)]
pub struct AdmissionFlags {
    pub enable: Vec<String>,
    pub disable: Vec<String>,
    pub not_ready_seconds: Option<i64>,
    pub unreachable_seconds: Option<i64>,
}

/// How the files are read that a configuration names.
pub struct AdmissionFiles<'a> {
    pub text: &'a dyn Fn(&Path) -> Result<String, String>,
    pub kubeconfig: &'a dyn Fn(&Path) -> Result<Kubeconfig, String>,
}

/// How often events may come.
#[derive(Debug, Clone, PartialEq)]
pub(crate) struct EventLimit {
    pub kind: EventLimitKind,
    pub qps: f64,
    pub burst: u32,
    pub keys_max: usize,
}

/// What is counted together.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
pub(crate) enum EventLimitKind {
    Server,
    Namespace,
    User,
    SourceAndObject,
}

/// The server that is asked about images.
#[derive(Clone)]
pub(crate) struct ImagePolicy {
    pub server: ClientConfig,
    pub allow_ttl: Duration,
    pub deny_ttl: Duration,
    pub first_pause: Duration,
    /// What holds when it does not answer.
    pub default_allow: bool,
}

/// As whom webhooks are called, by `host:port`. Source: `k8s.io/apiserver/pkg/util/webhook/authentication.go`.
#[derive(Clone, Default)]
pub(crate) struct HookUsers {
    by_name: BTreeMap<String, ClientConfig>,
    /// The one of the current context.
    current: Option<ClientConfig>,
}

impl HookUsers {
    fn new(config: &Kubeconfig, folder: &Path) -> Result<Self, String> {
        let user = |name: &str| config.user(name, folder).map_err(|error| error.to_string());
        let by_name = config.users.iter().map(|entry| Ok((entry.name.clone(), user(&entry.name)?)));
        let context = config.contexts.iter().find(|context| context.name == config.current_context);
        let current = context.and_then(|context| context.body.get("context")?.get("user")?.as_str());
        let known = |name: &&str| config.users.iter().any(|entry| entry.name == *name);
        Ok(Self {
            by_name: by_name.collect::<Result<_, String>>()?,
            current: current.filter(known).map(user).transpose()?,
        })
    }

    /// Entries are named `host:port`, `host` for port 443, `*.domain` or `*`.
    pub(crate) fn of(&self, host: &str, port: u16) -> Option<&ClientConfig> {
        let find = |target: &str| {
            let tails = target.match_indices('.').map(|(at, _)| format!("*{}", &target[at..]));
            std::iter::once(target.to_owned()).chain(tails).find_map(|name| self.by_name.get(&name))
        };
        let found = find(&format!("{host}:{port}"));
        let found = found.or_else(|| if port == 443 { find(host) } else { None });
        found.or_else(|| self.by_name.get("*")).or(self.current.as_ref())
    }
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Configuration {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    plugins: Vec<PluginConfiguration>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
struct PluginConfiguration {
    name: String,
    #[serde(default)]
    path: String,
    configuration: Option<Value>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct PodSecurity {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    defaults: BTreeMap<String, String>,
    #[serde(default)]
    exemptions: Exemptions,
}

#[derive(Default, Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
struct Exemptions {
    usernames: Vec<String>,
    namespaces: Vec<String>,
    runtime_classes: Vec<String>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Quota {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    limited_resources: Vec<LimitedResource>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase", default)]
#[derive(Default)]
struct LimitedResource {
    api_group: String,
    resource: String,
    match_contains: Vec<String>,
    match_scopes: Vec<Scope>,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct Scope {
    scope_name: String,
    operator: Option<String>,
    values: Option<Vec<String>>,
}

#[derive(Deserialize)]
struct TolerationLists {
    #[serde(default)]
    default: Vec<Value>,
    #[serde(default)]
    whitelist: Vec<Value>,
}

#[derive(Deserialize)]
struct EventRates {
    #[serde(default)]
    limits: Vec<EventRate>,
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "camelCase", default)]
struct EventRate {
    #[serde(rename = "type")]
    kind: String,
    qps: i32,
    burst: i32,
    cache_size: i32,
}

#[derive(Deserialize)]
#[serde(deny_unknown_fields, rename_all = "camelCase")]
struct HookConfiguration {
    #[serde(rename = "apiVersion")]
    _api_version: String,
    #[serde(rename = "kind")]
    _kind: String,
    #[serde(default)]
    kube_config_file: String,
    #[serde(default)]
    static_manifests_dir: String,
}

#[derive(Deserialize)]
struct NodeSelectors {
    #[serde(rename = "podNodeSelectorPluginConfig", default)]
    selectors: BTreeMap<String, Option<String>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase")]
struct ImagePolicyFile {
    image_policy: ImagePolicyFields,
}

#[derive(Deserialize)]
#[serde(rename_all = "camelCase", default)]
#[derive(Default)]
struct ImagePolicyFields {
    kube_config_file: String,
    #[serde(rename = "allowTTL")]
    allow_ttl: i64,
    #[serde(rename = "denyTTL")]
    deny_ttl: i64,
    retry_backoff: i64,
    default_allow: bool,
}

impl Admission {
    /// Reads the flags, and the configuration file where there is one. Paths in it are taken from `folder`.
    pub fn new(
        flags: &AdmissionFlags,
        config: Option<&str>,
        folder: &Path,
        files: &AdmissionFiles<'_>,
    ) -> Result<Self, AccessError> {
        let mut admission = Self::default();
        admission.settings.choose(&flags.enable, &flags.disable).map_err(AccessError::new)?;
        let usual = admission.settings.toleration_seconds;
        admission.settings.toleration_seconds = TolerationSeconds {
            not_ready: flags.not_ready_seconds.unwrap_or(usual.not_ready),
            unreachable: flags.unreachable_seconds.unwrap_or(usual.unreachable),
        };
        let config: Option<Configuration> =
            config.map(|text| read(text, "AdmissionConfiguration", &CONFIG)).transpose()?;
        // The first entry of a name counts.
        let mut seen = HashSet::new();
        for own in config.into_iter().flat_map(|config| config.plugins) {
            let Some(plugin) = Plugin::find(&own.name).filter(|_| seen.insert(own.name.clone())) else { continue };
            let text = match (&own.configuration, own.path.as_str()) {
                (Some(value), _) => value.to_string(),
                (None, "") => continue,
                (None, path) => (files.text)(&folder.join(path)).map_err(AccessError::new)?,
            };
            if admission.settings.is_on(plugin) {
                let read = admission.configure(plugin, &text, folder, files);
                read.map_err(|error| AccessError::new(format!("admission plugin {:?}: {error}", own.name)))?;
            }
        }
        admission.check()?;
        Ok(admission)
    }

    /// Plugins that cannot work without a configuration.
    fn check(&self) -> Result<(), AccessError> {
        let on = |plugin| self.settings.is_on(plugin);
        if on(Plugin::EventRateLimit) && self.event_limits.is_empty() {
            let why = "admission plugin \"EventRateLimit\": limits: Invalid value: []: must not be empty";
            return Err(AccessError::new(why));
        }
        if on(Plugin::ImagePolicyWebhook) && self.image_policy.is_none() {
            return Err(AccessError::new("admission plugin \"ImagePolicyWebhook\": no config specified"));
        }
        Ok(())
    }

    fn configure(
        &mut self,
        plugin: Plugin,
        text: &str,
        folder: &Path,
        files: &AdmissionFiles<'_>,
    ) -> Result<(), AccessError> {
        match plugin {
            Plugin::PodSecurity => {
                self.settings.pod_security = pod_security(&read(text, "PodSecurityConfiguration", &POD_SECURITY)?)?;
            }
            Plugin::ResourceQuota => self.settings.limited = limited(text)?,
            Plugin::PodNodeSelector => {
                let read: NodeSelectors = read_plain(text, "podNodeSelectorPluginConfig")?;
                let all = read.selectors.into_iter().map(|(name, text)| (name, text.unwrap_or_default()));
                self.settings.node_selectors = all.collect();
            }
            Plugin::PodTolerationRestriction => {
                let lists: TolerationLists = read(text, "Configuration", &TOLERATIONS)?;
                if let Some(wrong) = lists.default.iter().chain(&lists.whitelist).find(|own| !is_toleration(own)) {
                    return Err(AccessError::new(format!("{wrong} is no toleration")));
                }
                self.settings.tolerations = Tolerations { default: lists.default, allowed: lists.whitelist };
            }
            Plugin::EventRateLimit => self.event_limits = event_limits(&read(text, "Configuration", &EVENT_RATES)?)?,
            Plugin::ImagePolicyWebhook => self.image_policy = Some(image_policy(text, folder, files)?),
            Plugin::MutatingAdmissionWebhook => self.mutating_users = hook_users(text, files)?,
            Plugin::ValidatingAdmissionWebhook => self.validating_users = hook_users(text, files)?,
            Plugin::ValidatingAdmissionPolicy | Plugin::MutatingAdmissionPolicy => {
                return Err(AccessError::new("policies come from the API alone, not from manifests on disk"));
            }
            _ => {}
        }
        Ok(())
    }
}

/// The first of several kinds that a text may be.
fn either<T: DeserializeOwned>(text: &str, first: (&str, &[&str]), second: (&str, &[&str])) -> Result<T, AccessError> {
    read(text, first.0, first.1).or_else(|error| read(text, second.0, second.1).map_err(|_: AccessError| error))
}

fn pod_security(config: &PodSecurity) -> Result<pod_security::Settings, AccessError> {
    let mut defaults = config.defaults.clone();
    let path = FieldPath::new("defaults");
    let mut mode = |name: &str| {
        let level = defaults.remove(name).unwrap_or_default();
        let version = defaults.remove(&format!("{name}-version")).unwrap_or_default();
        let parsed = if level.is_empty() { Some(Level::Privileged) } else { Level::parse(&level) };
        let level = parsed.ok_or_else(|| FieldError::invalid(&path.child(name), level, Level::UNKNOWN))?;
        let parsed = if version.is_empty() { Some(Version::Latest) } else { Version::parse(&version) };
        let wrong = || FieldError::invalid(&path.child(&format!("{name}-version")), version, Version::UNKNOWN);
        Ok::<_, FieldError>(LevelVersion { level, version: parsed.ok_or_else(wrong)? })
    };
    let policy = Policy { enforce: mode("enforce")?, audit: mode("audit")?, warn: mode("warn")? };
    if let Some(name) = defaults.keys().next() {
        return Err(AccessError::new(format!("unknown field \"defaults.{name}\"")));
    }
    let exempt = &config.exemptions;
    let is_user = |name: &str| if name.is_empty() { vec!["username must not be empty".to_owned()] } else { Vec::new() };
    check_names("namespaces", &exempt.namespaces, names::is_dns1123_label)?;
    check_names("runtimeClasses", &exempt.runtime_classes, names::is_dns1123_subdomain)?;
    check_names("usernames", &exempt.usernames, is_user)?;
    Ok(pod_security::Settings {
        defaults: policy,
        exempt_users: exempt.usernames.clone(),
        exempt_namespaces: exempt.namespaces.clone(),
        exempt_runtime_classes: exempt.runtime_classes.clone(),
    })
}

fn check_names(field: &str, all: &[String], check: impl Fn(&str) -> Vec<String>) -> Result<(), FieldError> {
    let mut seen = HashSet::new();
    for (at, name) in all.iter().enumerate() {
        let path = FieldPath::new("exemptions").child(field).index(at);
        let wrong = check(name);
        if !wrong.is_empty() {
            return Err(FieldError::invalid(&path, name.as_str(), wrong.join(", ")));
        }
        if !seen.insert(name) {
            return Err(FieldError::duplicate(&path, name.as_str()));
        }
    }
    Ok(())
}

fn limited(text: &str) -> Result<Vec<Limited>, AccessError> {
    let config: Quota = either(text, ("ResourceQuotaConfiguration", &QUOTA_V1), ("Configuration", &QUOTA))?;
    let path = FieldPath::new("limitedResources");
    let one = |(at, own): (usize, LimitedResource)| {
        if own.resource.is_empty() {
            return Err(FieldError::required(&path.index(at).child("resource"), "").into());
        }
        let LimitedResource { api_group: group, resource, match_contains, match_scopes } = own;
        let scope = |own: Scope| coracle_json::json!({"scopeName": own.scope_name, "operator": own.operator, "values": own.values});
        Ok(Limited { group, resource, match_contains, match_scopes: match_scopes.into_iter().map(scope).collect() })
    };
    config.limited_resources.into_iter().enumerate().map(one).collect()
}

fn event_limits(config: &EventRates) -> Result<Vec<EventLimit>, AccessError> {
    const KINDS: [(&str, EventLimitKind); 4] = [
        ("Namespace", EventLimitKind::Namespace),
        ("Server", EventLimitKind::Server),
        ("SourceAndObject", EventLimitKind::SourceAndObject),
        ("User", EventLimitKind::User),
    ];
    let one = |(at, own): (usize, &EventRate)| {
        let path = FieldPath::new("limits").index(at);
        let kind = KINDS.iter().find(|(name, _)| *name == own.kind).map(|(_, kind)| *kind);
        let kind = kind.ok_or_else(|| {
            FieldError::not_supported(&path.child("type"), own.kind.as_str(), &KINDS.map(|(name, _)| name))
        })?;
        let positive = |field: &str, value: i32| {
            let wrong = || FieldError::invalid(&path.child(field), value, "must be positive");
            u32::try_from(value).ok().filter(|value| *value > 0).ok_or_else(wrong)
        };
        let negative = || FieldError::invalid(&path.child("cacheSize"), own.cache_size, "must not be negative");
        let keys_max = usize::try_from(own.cache_size).map_err(|_| negative())?;
        Ok(EventLimit {
            kind,
            burst: positive("burst", own.burst)?,
            qps: positive("qps", own.qps)?.into(),
            keys_max: if keys_max == 0 { KEYS_MAX } else { keys_max },
        })
    };
    config.limits.iter().enumerate().map(|own| one(own).map_err(|error: FieldError| error.into())).collect()
}

fn image_policy(text: &str, folder: &Path, files: &AdmissionFiles<'_>) -> Result<ImagePolicy, AccessError> {
    let read: ImagePolicyFile = read_plain(text, "imagePolicy")?;
    let own = read.image_policy;
    let path = folder.join(&own.kube_config_file);
    let config = (files.kubeconfig)(&path).map_err(AccessError::new)?;
    let server = config.client_config(None, path.parent().unwrap_or(folder));
    /// `-1` is none, 0 the default. Source: `normalizeConfigDuration`.
    fn time(name: &str, value: i64, unit: Duration, usual: Duration, most: Duration) -> Result<Duration, AccessError> {
        match value {
            -1 => Ok(Duration::ZERO),
            0 => Ok(usual),
            _ => {
                let time = u32::try_from(value).ok().map(|value| unit.saturating_mul(value));
                time.filter(|time| *time <= most)
                    .ok_or_else(|| AccessError::new(format!("{name}: valid value is between {unit:?} and {most:?}")))
            }
        }
    }
    let (second, minutes) = (Duration::from_secs(1), |count: u64| Duration::from_secs(count * 60));
    Ok(ImagePolicy {
        server: server.map_err(|error| AccessError::new(error.to_string()))?,
        allow_ttl: time("allowTTL", own.allow_ttl, second, minutes(5), minutes(30))?,
        deny_ttl: time("denyTTL", own.deny_ttl, second, Duration::from_secs(30), minutes(30))?,
        first_pause: time("retryBackoff", own.retry_backoff, second / 1000, second / 2, minutes(5))?,
        default_allow: own.default_allow,
    })
}

fn hook_users(text: &str, files: &AdmissionFiles<'_>) -> Result<HookUsers, AccessError> {
    let config: HookConfiguration =
        either(text, ("WebhookAdmissionConfiguration", &HOOKS), ("WebhookAdmission", &HOOKS_V1ALPHA1))?;
    if !config.static_manifests_dir.is_empty() {
        let why = "staticManifestsDir requires the ManifestBasedAdmissionControlConfig feature gate to be enabled";
        return Err(FieldError::forbidden(&FieldPath::new("staticManifestsDir"), why).into());
    }
    if config.kube_config_file.is_empty() {
        return Ok(HookUsers::default());
    }
    let path = Path::new(&config.kube_config_file);
    if !path.is_absolute() {
        let field = FieldPath::new("kubeConfigFile");
        let why = "must be an absolute file path";
        return Err(FieldError::invalid(&field, config.kube_config_file.as_str(), why).into());
    }
    let kubeconfig = (files.kubeconfig)(path).map_err(AccessError::new)?;
    HookUsers::new(&kubeconfig, path.parent().unwrap_or(Path::new("/"))).map_err(AccessError::new)
}

#[cfg(test)]
mod tests {
    use super::*;

    const KUBECONFIG: &str = "{current-context: c, contexts: [{name: c, context: {user: usual, cluster: s}}],
        clusters: [{name: s, cluster: {server: 'https://images'}}], users: [{name: usual, user: {token: usual}},
        {name: 'hook.a.svc', user: {token: service}}, {name: '*.example.com', user: {token: domain}},
        {name: 'x.example.com:8443', user: {token: port}}]}";

    fn parse(enable: &[&str], config: &str) -> Result<Admission, String> {
        let files = AdmissionFiles {
            text: &|path| {
                match path.to_str() {
                Some("/etc/quota.yaml") => Ok("{apiVersion: apiserver.config.k8s.io/v1, kind: ResourceQuotaConfiguration, limitedResources: [{resource: pods, matchContains: [cpu]}]}".to_owned()),
                other => Err(format!("no file {other:?}")),
            }
            },
            kubeconfig: &|_| Ok(serde_saphyr::from_str(KUBECONFIG).expect("a kubeconfig")),
        };
        let enable = enable.iter().map(|name| (*name).to_owned()).collect();
        let flags = AdmissionFlags { enable, ..AdmissionFlags::default() };
        let config =
            format!("{{apiVersion: apiserver.config.k8s.io/v1, kind: AdmissionConfiguration, plugins: [{config}]}}");
        Admission::new(&flags, Some(&config), Path::new("/etc"), &files).map_err(|error| error.to_string())
    }

    fn pod_security(defaults: &str, exemptions: &str) -> String {
        format!(
            "{{name: PodSecurity, configuration: {{apiVersion: pod-security.admission.config.k8s.io/v1, kind: PodSecurityConfiguration, defaults: {{{defaults}}}, exemptions: {{{exemptions}}}}}}}"
        )
    }

    #[test]
    fn pod_security_and_quota() {
        let config =
            pod_security("enforce: baseline, enforce-version: v1.30, warn: restricted", "namespaces: [kube-system]");
        let admission = parse(&[], &format!("{config}, {{name: ResourceQuota, path: quota.yaml}}")).expect("read");
        let own = &admission.settings.pod_security;
        assert_eq!(own.defaults.enforce, LevelVersion { level: Level::Baseline, version: Version::Minor(30) });
        assert_eq!((own.defaults.warn.level, own.defaults.audit.level), (Level::Restricted, Level::Privileged));
        assert_eq!(own.exempt_namespaces, ["kube-system"]);
        assert_eq!(admission.settings.limited[0].match_contains, ["cpu"]);
        let refused = |defaults: &str, exemptions: &str| {
            let error = parse(&[], &pod_security(defaults, exemptions)).err().expect("refused");
            error.replace("admission plugin \"PodSecurity\": ", "")
        };
        assert_eq!(
            refused("enforce: x", ""),
            "defaults.enforce: Invalid value: \"x\": must be one of privileged, baseline, restricted"
        );
        assert_eq!(refused("enforced: x", ""), "unknown field \"defaults.enforced\"");
        assert_eq!(refused("", "usernames: [a, a]"), "exemptions.usernames[1]: Duplicate value: \"a\"");
    }

    #[test]
    fn settings_of_the_wrong_type_do_not_lift_a_restriction() {
        let quota = "{name: ResourceQuota, configuration: {apiVersion: apiserver.config.k8s.io/v1, kind: ResourceQuotaConfiguration,
            limitedResources: [{resource: pods, matchScopes: [{scopeName: PriorityClass, operator: In, values: HERE}]}]}}";
        let tolerations = "{name: PodTolerationRestriction, configuration: {kind: Configuration,
            apiVersion: podtolerationrestriction.admission.k8s.io/v1alpha1, whitelist: [{key: HERE, operator: Exists}]}}";
        for (config, good, bad) in [(quota, "[a]", "a"), (tolerations, "a", "[a]")] {
            let with = |value| parse(&["PodTolerationRestriction"], &config.replace("HERE", value)).err();
            assert_eq!(with(good), None);
            assert!(with(bad).is_some(), "{config}");
        }
    }

    #[test]
    fn plugins_that_need_settings() {
        let refused = |enable: &[&str], config: &str| parse(enable, config).err().expect("refused");
        assert_eq!(
            refused(&["ImagePolicyWebhook"], ""),
            "admission plugin \"ImagePolicyWebhook\": no config specified"
        );
        assert!(refused(&["EventRateLimit"], "").ends_with("must not be empty"));
        let limits = |limit: &str| {
            format!(
                "{{name: EventRateLimit, configuration: {{apiVersion: eventratelimit.admission.k8s.io/v1alpha1, kind: Configuration, limits: [{limit}]}}}}"
            )
        };
        let admission = parse(&["EventRateLimit"], &limits("{type: Namespace, qps: 5, burst: 10}")).expect("read");
        assert_eq!(
            admission.event_limits,
            [EventLimit { kind: EventLimitKind::Namespace, qps: 5.0, burst: 10, keys_max: 4096 }]
        );
        assert_eq!(
            refused(&["EventRateLimit"], &limits("{type: Server, qps: 0, burst: 1}")),
            "admission plugin \"EventRateLimit\": limits[0].qps: Invalid value: 0: must be positive"
        );
        let images = "{name: ImagePolicyWebhook, configuration: {imagePolicy: {kubeConfigFile: images, allowTTL: 50, denyTTL: -1, defaultAllow: true}}}";
        let policy = parse(&["ImagePolicyWebhook"], images).expect("read").image_policy.expect("a policy");
        assert_eq!(
            (policy.server.server.as_str(), policy.allow_ttl.as_secs(), policy.deny_ttl.as_secs()),
            ("https://images", 50, 0)
        );
        let selectors =
            "{name: PodNodeSelector, configuration: {podNodeSelectorPluginConfig: {clusterDefaultNodeSelector: a=b}}}";
        let selectors = parse(&["PodNodeSelector"], selectors).expect("read").settings.node_selectors;
        assert_eq!(selectors["clusterDefaultNodeSelector"], "a=b");
    }

    #[test]
    fn webhooks_are_called_as_the_kubeconfig_says() {
        let config = |file: &str| {
            format!(
                "{{name: ValidatingAdmissionWebhook, configuration: {{apiVersion: apiserver.config.k8s.io/v1, kind: WebhookAdmissionConfiguration, kubeConfigFile: {file}}}}}"
            )
        };
        let users = parse(&[], &config("/etc/hooks")).expect("read").validating_users;
        let token = |host, port| users.of(host, port).and_then(|user| user.token.clone()).expect("a user");
        assert_eq!(token("hook.a.svc", 443), "service");
        assert_eq!(token("hook.a.svc", 8443), "usual");
        assert_eq!(token("y.example.com", 443), "domain");
        assert_eq!(token("x.example.com", 8443), "port");
        let error = parse(&[], &config("hooks")).err().expect("refused");
        assert!(error.ends_with("kubeConfigFile: Invalid value: \"hooks\": must be an absolute file path"), "{error}");
    }
}
