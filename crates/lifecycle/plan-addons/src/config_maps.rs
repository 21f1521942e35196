//! The ConfigMaps through which the control plane publishes its settings.

use coracle_api_meta::{ObjectExt as _, Value, yaml};
use coracle_json::json;
use coracle_well_known::ports;

use crate::difference::managers;
use crate::key::{CONFIG_MAP, SYSTEM};
use crate::view::{Read, View};
use crate::{Cluster, FIELD_MANAGER, Key, Workers};

/// The user as whom Coracle writes, in a cluster that has [`IDENTITY_CONFIG_MAP`].
pub const OWN_USER: &str = "system:coracle";
/// In `kube-system`. Only its existence counts.
pub const IDENTITY_CONFIG_MAP: &str = "coracle-own-user";
/// In `kube-system`: tells commands the scheduler's profiles, so that their checks decide as the scheduler does.
pub const SCHEDULER_CONFIG_MAP: &str = "coracle-scheduler";
/// The key in [`SCHEDULER_CONFIG_MAP`]. The version is that of the KubeSchedulerConfiguration.
pub const SCHEDULER_PROFILES_KEY: &str = "profiles.v1.json";
/// The key of the registry mirrors in the cluster's settings: a line `REGISTRY=URL` for each.
pub const MIRRORS_KEY: &str = "registryMirrors.v1";
/// The key that names the control plane which has published the mirrors.
pub const MIRRORS_SOURCE_KEY: &str = "registryMirrorsFrom";

pub(crate) const SETTINGS: &str = "coracle-config";
pub(crate) const KUBEADM: &str = "kubeadm-config";
pub(crate) const KUBELET: &str = "kubelet-config";
const DOMAIN_KEY: &str = "clusterDomain";
/// The field manager of the API server's own objects.
const SERVER_MANAGER: &str = "coracle";

/// Returns the warning for whoever writes one of kubeadm's ConfigMaps.
#[must_use]
pub fn kubeadm_warning(namespace: &str, name: &str) -> Option<String> {
    (namespace == SYSTEM && [KUBEADM, KUBELET].contains(&name)).then(|| {
        format!(
            "Coracle does not read ConfigMap {SYSTEM}/{name}, which is only for `kubeadm join` and add-ons: to change a \
             setting, edit /etc/coracle/config.yaml on each machine, and restart Coracle"
        )
    })
}

pub(crate) fn identity(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    if cluster.has_own_user {
        let key = CONFIG_MAP.named(SYSTEM, IDENTITY_CONFIG_MAP);
        let current = view.get(&key)?;
        view.provide(&key, FIELD_MANAGER, current, &json!({}));
    }
    Ok(())
}

pub(crate) fn scheduler(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    let key = CONFIG_MAP.named(SYSTEM, SCHEDULER_CONFIG_MAP);
    let Some(profiles) = &cluster.scheduler_profiles else {
        view.retire(&key, |_| true);
        return Ok(());
    };
    publish(view, &key, json!({"data": {SCHEDULER_PROFILES_KEY: profiles}}))
}

/// Tells tools where the registry is. Source: KEP-1755.
pub(crate) fn registry(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    const LABEL: &str = "app.kubernetes.io/managed-by";
    const OWNER: &str = "coracle-registry";

    let key = CONFIG_MAP.named("kube-public", "local-registry-hosting");
    let Some(port) = cluster.registry_port else {
        // Otherwise tools would push to the next process on that port.
        view.retire(&key, |map| map.label(LABEL).unwrap_or_default() == OWNER);
        return Ok(());
    };

    // After the start, a user may announce another registry.
    let desired = json!({"metadata": {"labels": {LABEL: OWNER}},
        "data": {"localRegistryHosting.v1": format!("host: \"localhost:{port}\"\n")}});
    let current = view.get(&key)?;
    if view.is_starting(&key) {
        view.keep(&key, OWNER, current, &desired);
    } else {
        view.provide(&key, OWNER, current, &desired);
    }
    Ok(())
}

/// Publishes `--control-plane-endpoint` in place of the address that the API server has written. After the start, a
/// rotation of the CA changes the kubeconfig too.
pub(crate) fn cluster_info(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    let Some(info) = cluster.workers.as_ref().and_then(|workers| workers.cluster_info.as_ref()) else { return Ok(()) };
    let key = CONFIG_MAP.key_of(info);
    let current = view.get(&key)?;

    let is_servers = |map| managers(map, &["f:data", "f:kubeconfig"]).iter().all(|name| *name == SERVER_MANAGER);
    if view.is_starting(&key) || current.is_some_and(is_servers) {
        view.keep(&key, FIELD_MANAGER, current, info);
    } else {
        view.provide(&key, FIELD_MANAGER, current, info);
    }
    Ok(())
}

pub(crate) fn server_record(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    if let Some(record) = cluster.workers.as_ref().map(|workers| &workers.server_record) {
        let key = CONFIG_MAP.key_of(record);
        let current = view.get(&key)?;
        view.keep(&key, FIELD_MANAGER, current, record);
    }
    Ok(())
}

/// Publishes the settings for workers, and for `kubeadm join`. Administrators may edit kubeadm's ConfigMaps.
pub(crate) fn settings(cluster: &Cluster, view: &mut View<'_>) -> Read<()> {
    let Some(workers) = &cluster.workers else { return Ok(()) };
    let key = CONFIG_MAP.named(SYSTEM, SETTINGS);
    let domain = workers.settings.str_at(&[DOMAIN_KEY]);
    let published = view.get(&key)?.map_or(domain, |map| map.str_at(&["data", DOMAIN_KEY]));
    let former = view.plan.memory.former_domain.get_or_insert_with(|| published.to_owned()).clone();

    let source = view.get(&key)?.map_or("", |map| map.str_at(&["data", MIRRORS_SOURCE_KEY]));
    let data = keeping_mirrors_of(source, workers.settings.clone());
    publish(view, &key, json!({"data": data}))?;
    // A joining machine waits for the settings, and then needs the roles.
    view.plan.writes.iter_mut().filter(|write| write.key == key).for_each(|write| write.is_last = true);

    for (name, entry, domain_field, initial) in [
        (KUBEADM, "ClusterConfiguration", "/networking/dnsDomain", kubeadm_config(workers)),
        (KUBELET, "kubelet", "/clusterDomain", kubelet_config(workers)),
    ] {
        let key = CONFIG_MAP.named(SYSTEM, name);
        let Ok(current) = view.get(&key) else { continue };
        let is_starting = view.is_starting(&key);
        view.provide(&key, FIELD_MANAGER, current, &json!({"data": {(entry): initial}}));

        let Some(current) = current.filter(|_| is_starting) else { continue };
        let Some(mut text) = current["data"][entry].as_str().map(str::to_owned) else { continue };
        if former != domain {
            text = replace_field(&text, domain_field, &former, domain).unwrap_or(text);
        }
        if name == KUBEADM {
            text = json_to_yaml(&text).unwrap_or(text);
        }
        view.change(&key, FIELD_MANAGER, current, &json!({"data": {(entry): text}}));
    }
    Ok(())
}

/// A control plane without mirrors takes over those of `source`. It withdraws only the mirrors that it has published itself.
fn keeping_mirrors_of(source: &str, mut settings: Value) -> Value {
    if settings.str_at(&[MIRRORS_KEY]).is_empty()
        && settings.str_at(&[MIRRORS_SOURCE_KEY]) != source
        && let Some(data) = settings.as_object_mut()
    {
        data.retain(|key, _| key != MIRRORS_KEY && key != MIRRORS_SOURCE_KEY);
    }
    settings
}

/// Keeps data that mirrors flags. A value stays if a control plane that started later has written it.
fn publish(view: &mut View<'_>, key: &Key, mut desired: Value) -> Read<()> {
    let current = view.get(key)?;
    if !view.is_starting(key)
        && let Some(current) = current
        && let Some(data) = desired["data"].as_object_mut()
    {
        data.retain(|entry, _| !managers(current, &["f:data", &format!("f:{entry}")]).contains(&FIELD_MANAGER));
    }
    view.keep(key, FIELD_MANAGER, current, &desired);
    Ok(())
}

/// What `kubeadm join` and network plugins read about the cluster.
fn kubeadm_config(workers: &Workers) -> String {
    let settings = &workers.settings;
    let configuration = json!({
        "apiVersion": "kubeadm.k8s.io/v1beta4", "kind": "ClusterConfiguration",
        "kubernetesVersion": workers.kubernetes_release,
        "networking": {"dnsDomain": settings[DOMAIN_KEY], "podSubnet": settings["clusterCIDRs"],
            "serviceSubnet": settings["serviceCIDRs"]},
    });
    // Calico does not parse the document: it takes its IP pool from the rest of the line that has `podSubnet: `.
    yaml::to_yaml_unfolded(&configuration)
}

/// The configuration that `kubeadm join` gives its kubelet.
fn kubelet_config(workers: &Workers) -> String {
    let configuration = json!({
        "apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration",
        "authentication": {"anonymous": {"enabled": false}, "webhook": {"enabled": true},
            "x509": {"clientCAFile": "/etc/kubernetes/pki/ca.crt"}},
        "authorization": {"mode": "Webhook"},
        "cgroupDriver": "systemd",
        "clusterDNS": [workers.dns_ip.to_string()],
        "clusterDomain": workers.settings[DOMAIN_KEY],
        "healthzBindAddress": "127.0.0.1",
        "healthzPort": ports::KUBELET_HEALTH,
        "rotateCertificates": true,
        "serverTLSBootstrap": true,
        "staticPodPath": "/etc/kubernetes/manifests",
    });
    configuration.to_string()
}

/// Returns `None` unless the document has the value `old` at the JSON pointer, so an administrator's own value stays.
fn replace_field(document: &str, pointer: &str, old: &str, new: &str) -> Option<String> {
    let mut document = yaml::first(document).ok()?.value;
    *document.pointer_mut(pointer).filter(|value| value.as_str() == Some(old))? = new.into();
    Some(document.to_string())
}

/// Converts what 0.3.0 and [`replace_field`] write. Returns `None` for YAML, which so keeps an administrator's comments.
fn json_to_yaml(document: &str) -> Option<String> {
    Some(yaml::to_yaml_unfolded(&coracle_json::from_str::<Value>(document).ok().filter(Value::is_object)?))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_pod_subnet_is_a_line_without_quotes() {
        for subnet in ["10.244.0.0/16", "fd00:10:244::/56", "10.244.0.0/16,fd00::/56", "2001:db8::/56,10.244.0.0/16"] {
            let document = json!({"networking": {"podSubnet": subnet}});
            let text = json_to_yaml(&document.to_string()).expect("JSON is converted");

            assert_eq!(text, format!("networking:\n  podSubnet: {subnet}\n"));
            assert_eq!(json_to_yaml(&text), None);
        }
    }

    #[test]
    fn a_control_plane_withdraws_only_its_own_mirrors() {
        let of_a = |mirrors: &str| json!({MIRRORS_KEY: mirrors, MIRRORS_SOURCE_KEY: "a"});
        assert_eq!(keeping_mirrors_of("b", of_a("")), json!({}));
        assert_eq!(keeping_mirrors_of("a", of_a("")), of_a(""));
        assert_eq!(keeping_mirrors_of("b", of_a("*=https://m.test")), of_a("*=https://m.test"));
    }
}
