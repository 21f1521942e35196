//! Builds the CRI configuration of a pod's sandbox.

use std::collections::BTreeMap;

use coracle_api_types::Object;
use coracle_cri::{
    LinuxContainerResources, LinuxPodSandboxConfig, PodSandboxConfig, PodSandboxMetadata, PortMapping, Protocol,
    UserNamespace,
};
use coracle_plan_pods::{qos, resources};
use k8s_openapi::api::core::v1::{ContainerPort, Pod, PodSpec};

use crate::cgroups::{CgroupTree, pod_limits};
use crate::context::Context;
use crate::node::limits;
use crate::{Error, Result, dns, hosts, security};

pub(crate) const LABEL_POD_NAME: &str = "io.kubernetes.pod.name";
pub(crate) const LABEL_POD_NAMESPACE: &str = "io.kubernetes.pod.namespace";
pub(crate) const LABEL_POD_UID: &str = "io.kubernetes.pod.uid";
pub(crate) const LABEL_CONTAINER_NAME: &str = "io.kubernetes.container.name";

/// Returns the labels by which a restarted kubelet finds a pod's sandboxes and containers.
pub(crate) fn labels(pod: &Pod) -> BTreeMap<String, String> {
    let pairs = [(LABEL_POD_NAME, pod.name()), (LABEL_POD_NAMESPACE, pod.namespace()), (LABEL_POD_UID, pod.uid())];
    pairs.into_iter().map(|(key, value)| (key.to_owned(), value.to_owned())).collect()
}

/// Returns the pod's own labels, which cannot replace those that identify it. Source: `newPodLabels`.
fn sandbox_labels(pod: &Pod) -> BTreeMap<String, String> {
    let mut all = pod.metadata.labels.clone().unwrap_or_default();
    all.extend(labels(pod));
    all
}

/// Returns the directory of `Localhost` seccomp profiles.
pub(crate) fn seccomp_dir(ctx: &Context) -> std::path::PathBuf {
    ctx.config.root_dir.join("seccomp")
}

/// Also returns the events for a sandbox that is created with it.
pub(crate) fn config_for(ctx: &Context, pod: &Pod, attempt: u32) -> Result<(PodSandboxConfig, dns::Warnings)> {
    let spec = pod.spec.as_ref().ok_or_else(|| Error::message("pod without spec"))?;
    let (name, domain) = hosts::name_and_domain(pod, &ctx.config.cluster_domain);
    let host_network = spec.host_network == Some(true);
    let hostname = if host_network {
        String::new()
    } else {
        hosts::kernel_hostname(pod, &name, &domain).map_err(Error::message)?
    };
    let resolv_conf = dns::HostConfig::read(&ctx.config.resolv_conf);
    let (dns_config, warnings) =
        dns::config_for(pod, &ctx.config.cluster_dns, &ctx.config.cluster_domain, &resolv_conf);
    let pod_resources = resources::pod_resources(pod, &ctx.node.cgroups);
    let config = PodSandboxConfig {
        metadata: PodSandboxMetadata {
            name: pod.name().to_owned(),
            uid: pod.uid().to_owned(),
            namespace: pod.namespace().to_owned(),
            attempt,
        },
        hostname,
        log_directory: ctx.pod_log_dir(pod).to_string_lossy().into_owned(),
        dns_config: Some(dns_config),
        port_mappings: if host_network { Vec::new() } else { port_mappings(spec) },
        labels: sandbox_labels(pod),
        annotations: pod.metadata.annotations.clone().unwrap_or_default(),
        linux: LinuxPodSandboxConfig {
            cgroup_parent: cgroup_parent(ctx, pod),
            security_context: security::sandbox_context(spec, &seccomp_dir(ctx), user_namespace(ctx, pod)?)?,
            sysctls: sysctls(spec),
            resources: Some(LinuxContainerResources { pids_limit: pids_max(ctx), ..pod_resources }),
            external_cgroup: ctx.config.cgroup_driver.is_some(),
        },
    };
    Ok((config, warnings))
}

/// Returns the pod's PID limit. It is 0, meaning unlimited, only if the host's limit is unknown.
fn pids_max(ctx: &Context) -> i64 {
    let machine_default = || limits::pids(&ctx.ceiling).map(|pids| limits::pids_for_pods(pids.limit));
    ctx.config.pod_pids_max.or_else(machine_default).and_then(|max| i64::try_from(max).ok()).unwrap_or_default()
}

/// Allocates a user namespace if the pod requests one. Source: `PodSpec.hostUsers`.
fn user_namespace(ctx: &Context, pod: &Pod) -> Result<Option<UserNamespace>> {
    if pod.spec.as_ref().and_then(|spec| spec.host_users) != Some(false) {
        return Ok(None);
    }
    let failed = |reason: &str| Error::message(format!("can't allocate new user namespace: {reason}"));
    let users = ctx.users.of(pod.uid()).map_err(|error| failed(&error.to_string()))?;
    users.map(Some).ok_or_else(|| failed("no free range of user ids"))
}

pub(crate) fn cgroup_parent(ctx: &Context, pod: &Pod) -> String {
    CgroupTree::of(&ctx.config).pod_path(qos::qos_class(pod), pod.uid())
}

/// Creates the pod's cgroup with its limits, unless the runtime does.
pub(crate) async fn create_cgroup(ctx: &Context, config: &PodSandboxConfig) -> std::result::Result<(), String> {
    let Some(resources) = config.linux.resources.as_ref().filter(|_| config.linux.external_cgroup) else {
        return Ok(());
    };
    let tree = CgroupTree::of(&ctx.config);
    let path = config.linux.cgroup_parent.clone();
    let limits = pod_limits(resources);
    let result =
        coracle_tasks::spawn_blocking(move || tree.apply(&path, &limits)).await.map_err(|error| error.to_string())?;
    result.map_err(|error| format!("failed to create the pod's cgroup: {error}"))
}

/// Removes the cgroup that [`create_cgroup`] made.
pub(crate) async fn remove_cgroup(ctx: &Context, uid: &str) {
    if ctx.config.cgroup_driver.is_none() {
        return;
    }
    let tree = CgroupTree::of(&ctx.config);
    let owned_uid = uid.to_owned();
    if let Ok(Err(error)) = coracle_tasks::spawn_blocking(move || tree.remove_pod(&owned_uid)).await {
        tracing::warn!(%error, object = uid, "failed to remove the cgroup of a pod");
    }
}

/// Returns the pod's sysctls with their names normalized to dots.
fn sysctls(spec: &PodSpec) -> BTreeMap<String, String> {
    let listed = spec.security_context.iter().flat_map(|context| context.sysctls.iter().flatten());
    listed.map(|sysctl| (coracle_plan_pods::sysctls::sysctl_name(&sysctl.name), sysctl.value.clone())).collect()
}

fn port_mappings(spec: &PodSpec) -> Vec<PortMapping> {
    let sidecars = spec.init_containers.iter().flatten();
    let ports = spec.containers.iter().chain(sidecars).flat_map(|container| container.ports.iter().flatten());
    ports.filter_map(port_mapping).collect()
}

fn port_mapping(port: &ContainerPort) -> Option<PortMapping> {
    let host_port = u16::try_from(port.host_port?).ok().filter(|port| *port != 0)?;
    Some(PortMapping {
        protocol: match port.protocol.as_deref() {
            Some("UDP") => Protocol::Udp,
            Some("SCTP") => Protocol::Sctp,
            _ => Protocol::Tcp,
        },
        container_port: u16::try_from(port.container_port).ok()?,
        host_port,
        host_ip: port.host_ip.clone().unwrap_or_default(),
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_pods_labels_do_not_replace_its_identity() {
        let mut pod = Pod::default();
        pod.metadata.namespace = Some("shop".to_owned());
        let own = [(LABEL_POD_NAMESPACE, "elsewhere"), ("app", "web")];
        pod.metadata.labels = Some(own.map(|(key, value)| (key.to_owned(), value.to_owned())).into());

        let labels = sandbox_labels(&pod);
        assert_eq!([&labels[LABEL_POD_NAMESPACE], &labels["app"]], ["shop", "web"]);
    }
}
