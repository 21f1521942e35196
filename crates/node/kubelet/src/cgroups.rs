//! Names, creates and removes the cgroups of QoS classes and, for a runtime in another process, of pods. Blocks.

mod systemd;

use coracle_cri::{CgroupDriver, LinuxContainerResources};
use coracle_host::Result;
use coracle_host::cgroup::{Cgroups, Limits, WeightScale};
use coracle_plan_pods::cgroups::CgroupPolicy;
use coracle_plan_pods::qos::QosClass;
use k8s_openapi::api::core::v1::{Container, Pod};

use crate::Config;
use crate::context::Context;

/// The cgroups below a kubelet's root.
#[derive(Debug, Clone)]
pub struct CgroupTree {
    root: String,
    driver: CgroupDriver,
}

impl CgroupTree {
    /// Describes the tree below `root`. It creates nothing.
    #[must_use]
    pub fn new(root: &str, driver: CgroupDriver) -> Self {
        Self { root: root.to_owned(), driver }
    }

    pub(crate) fn of(config: &Config) -> Self {
        Self::new(&config.cgroup_root, config.cgroup_driver.unwrap_or_default())
    }

    /// Returns the path of a QoS class's cgroup. That of Guaranteed is the root.
    pub(crate) fn class_path(&self, class: QosClass) -> String {
        self.driver.path(&format!("{}/{}", self.root, class.cgroup().unwrap_or_default()))
    }

    pub(crate) fn pod_path(&self, class: QosClass, uid: &str) -> String {
        self.driver.path(&format!("{}/{}/pod{uid}", self.root, class.cgroup().unwrap_or_default()))
    }

    /// Creates the cgroup if it is missing, and sets the limits that are not zero.
    pub(crate) fn apply(&self, path: &str, limits: &Limits) -> Result<()> {
        let groups = Cgroups::discover()?;
        let group = groups.group(path)?;
        group.create()?;
        group.set(&Limits { weight_scale: WeightScale::Pod, ..limits.clone() })?;
        if self.driver == CgroupDriver::Cgroupfs {
            return Ok(());
        }
        // systemd would reset the values that it does not know of.
        let file = group.procs_files().first().map(|procs| procs.with_file_name("cpu.weight"));
        let weight = file.and_then(|file| std::fs::read_to_string(file).ok()?.trim().parse().ok());
        systemd::set_slice(slice_of(path), &systemd::properties(limits, groups.is_v2(), weight))
    }

    /// Returns whether the pod has a cgroup in this tree.
    #[must_use]
    pub fn has_pod(&self, uid: &str) -> bool {
        let Ok(groups) = Cgroups::discover() else { return false };
        let classes = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];
        classes.into_iter().any(|class| groups.group(&self.pod_path(class, uid)).is_ok_and(|group| group.exists()))
    }

    /// Returns whether any pod has a cgroup in this tree. Those of a tree below it do not count.
    #[must_use]
    pub fn has_pods(&self) -> bool {
        let Ok(groups) = Cgroups::discover() else { return false };
        let classes = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];
        let classes = classes.into_iter().filter_map(|class| groups.group(&self.class_path(class)).ok());
        classes.flat_map(|class| class.children()).any(|name| name.starts_with("pod") || name.contains("-pod"))
    }

    /// Removes a pod's cgroup, whatever its class, and kills what is left in it.
    pub(crate) fn remove_pod(&self, uid: &str) -> Result<()> {
        let classes = [QosClass::Guaranteed, QosClass::Burstable, QosClass::BestEffort];
        classes.into_iter().try_for_each(|class| self.remove(&self.pod_path(class, uid)))
    }

    /// Removes all cgroups and kills their processes.
    pub fn remove_all(&self) -> Result<()> {
        self.remove(&self.class_path(QosClass::Guaranteed))
    }

    fn remove(&self, path: &str) -> Result<()> {
        let groups = Cgroups::discover()?;
        let group = groups.group(path)?;
        if !group.exists() {
            return Ok(());
        }
        if self.driver == CgroupDriver::Systemd {
            systemd::stop_slice(slice_of(path))?;
        }
        group.remove()?;
        // OCI runtimes also use the v1 hierarchies that limit nothing, such as `name=systemd`.
        for mount in coracle_host::mount::mounts()?.into_iter().filter(|mount| mount.fs_type == "cgroup") {
            remove_empty_tree(&mount.target.join(path.trim_start_matches('/')));
        }
        Ok(())
    }
}

/// Returns the settings that this host can put into effect. `swap` is its swap space in bytes.
pub(crate) fn policy(config: &Config, swap: u64) -> CgroupPolicy {
    let has_v2_memory = Cgroups::discover().is_ok_and(|groups| groups.is_v2() && groups.has_controller("memory"));
    if config.allows_swap && !(has_v2_memory && swap > 0) {
        tracing::warn!("containers get no swap: LimitedSwap needs swap space and the memory controller of cgroup v2");
    }

    CgroupPolicy {
        has_cpu_quota: config.has_cpu_quota,
        cpu_period: u64::try_from(config.cpu_quota_period.as_micros()).unwrap_or(u64::MAX),
        oom_kills_group: has_v2_memory.then_some(!config.single_process_oom_kill),
        swap_bytes: if config.allows_swap && has_v2_memory { swap.cast_signed() } else { 0 },
    }
}

pub(crate) fn pod_limits(resources: &LinuxContainerResources) -> Limits {
    Limits {
        cpu_shares: resources.cpu_shares,
        cpu_quota: resources.cpu_quota,
        cpu_period: resources.cpu_period,
        memory: resources.memory_limit,
        pids: resources.pids_limit,
        hugepages: resources.hugepage_limits.clone(),
        unified: resources.unified.clone().into_iter().collect(),
        ..Limits::default()
    }
}

/// Emits an event if the container runs without some of its limits, for lack of a delegated cgroup controller.
pub(crate) fn warn_of_unenforced_limits(
    ctx: &Context,
    pod: &Pod,
    container: &Container,
    resources: &LinuxContainerResources,
) {
    let Some(Ok(groups)) = coracle_host::rootless::is_active().then(Cgroups::discover) else { return };
    let limits = Limits { cpuset_cpus: resources.cpuset_cpus.clone(), ..pod_limits(resources) };
    let names = groups.unenforced(&limits).join(", ");
    if !names.is_empty() {
        let message = format!(
            "Limits are not enforced for {names}: the node runs without root and has no cgroup with those controllers"
        );
        ctx.warning(pod, Some(container), "LimitsNotEnforced", &message);
    }
}

fn slice_of(path: &str) -> &str {
    path.rsplit('/').next().unwrap_or(path)
}

fn remove_empty_tree(dir: &std::path::Path) {
    let entries = std::fs::read_dir(dir).into_iter().flatten().flatten();
    entries
        .filter(|entry| entry.file_type().is_ok_and(|kind| kind.is_dir()))
        .for_each(|entry| remove_empty_tree(&entry.path()));
    // It is usually missing.
    std::fs::remove_dir(dir).ok();
}
