//! Decides which images and dead containers to garbage collect.
//!
//! Source: kubelet `images/image_gc_manager.go`, `kuberuntime/kuberuntime_gc.go`.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use coracle_cri::{ContainerState, ContainerStatus, Image};

use crate::RuntimePod;
use crate::eviction::PolicyError;

/// When unused images are removed.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ImageGcPolicy {
    /// The disk usage at which collection starts. 100 turns collection by usage off.
    pub high_percent: u64,
    /// The disk usage at which it stops.
    pub low_percent: u64,
    /// No collection starts while this many bytes are available, whatever the percentage. This suits large disks.
    pub available_bytes_max: u64,
    /// An image stays at least this long after it has appeared.
    pub age_min: Duration,
    /// An image that is unused for longer is removed whatever the disk usage. Zero turns this off.
    pub age_max: Duration,
}

impl Default for ImageGcPolicy {
    fn default() -> Self {
        let age_min = Duration::from_secs(120);
        let age_max = Duration::ZERO;
        Self { high_percent: 85, low_percent: 80, available_bytes_max: 4 << 30, age_min, age_max }
    }
}

impl ImageGcPolicy {
    /// Fails if the percentages or the ages are not in order.
    pub fn validate(&self) -> Result<(), PolicyError> {
        if self.low_percent >= self.high_percent || self.high_percent > 100 {
            return Err(PolicyError::ImageThresholds);
        }
        if !self.age_max.is_zero() && self.age_max <= self.age_min { Err(PolicyError::ImageAges) } else { Ok(()) }
    }

    /// Returns how many bytes to free on a file system, which is 0 below the high threshold.
    #[must_use]
    pub fn bytes_to_free(&self, capacity: u64, available: u64) -> u64 {
        let start = 100_u64.saturating_sub(self.high_percent);
        let stop = 100_u64.saturating_sub(self.low_percent);
        if start == 0 {
            return 0;
        }
        // With the cap, a large disk counts as one on which the high threshold leaves that many bytes.
        let percent = (capacity / 100).min(self.available_bytes_max / start);
        if available > percent * start { 0 } else { (percent * stop).saturating_sub(available) }
    }
}

/// When each image of the node appeared and was last used.
#[derive(Debug, Clone)]
pub struct ImageAges {
    started: Instant,
    records: BTreeMap<String, ImageAge>,
}

/// `None` means before the kubelet started, if at all.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord)]
struct ImageAge {
    used: Option<Instant>,
    appeared: Option<Instant>,
}

/// An image that may be removed.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct UnusedImage {
    /// The image's ID.
    pub id: String,
    /// Its size in bytes.
    pub size: u64,
    /// It has been unused for longer than the maximum age.
    pub is_expired: bool,
}

impl ImageAges {
    /// The images that are `present` at the start have reached the minimum age.
    #[must_use]
    pub fn new(present: &[Image], now: Instant) -> Self {
        Self { started: now, records: present.iter().map(|image| (image.id.clone(), ImageAge::default())).collect() }
    }

    /// Records that a container is about to use an image.
    pub fn touch(&mut self, id: &str, now: Instant) {
        self.records.entry(id.to_owned()).or_insert(ImageAge { used: None, appeared: Some(now) }).used = Some(now);
    }

    /// Takes the node's images and containers as they were listed from `now` on. Returns the images that may be removed,
    /// the least recently used first.
    pub fn unused(
        &mut self,
        policy: &ImageGcPolicy,
        images: &[Image],
        containers: &[ContainerStatus],
        now: Instant,
    ) -> Vec<UnusedImage> {
        let mut used = BTreeSet::new();
        for container in containers {
            used.extend([&container.image_id, &container.image_ref, &container.image]);
            used.extend(container.mounts.iter().filter_map(|mount| mount.image.as_ref()));
        }
        let present: BTreeSet<_> = images.iter().map(|image| &image.id).collect();
        self.records.retain(|id, age| age.used >= Some(now) || present.contains(id));
        let mut unused = Vec::new();
        for image in images {
            let age = self.records.entry(image.id.clone()).or_insert(ImageAge { used: None, appeared: Some(now) });
            if image.repo_digests.iter().chain(&image.repo_tags).chain([&image.id]).any(|name| used.contains(name)) {
                age.used = Some(now);
            }
            let is_new = age.appeared.is_some_and(|at| now.saturating_duration_since(at) < policy.age_min);
            if image.pinned || is_new || age.used >= Some(now) {
                continue;
            }
            let idle = now.saturating_duration_since(age.used.or(age.appeared).unwrap_or(self.started));
            let is_expired = !policy.age_max.is_zero() && idle > policy.age_max;
            unused.push((*age, UnusedImage { id: image.id.clone(), size: image.size, is_expired }));
        }
        unused.sort_by_key(|(age, _)| *age);
        unused.into_iter().map(|(_, image)| image).collect()
    }
}

/// How many dead containers are kept. The newest run of each container always is, because the pod's status and its
/// restarts depend on it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct ContainerGcPolicy {
    /// The limit of earlier runs of one container.
    pub per_container_max: Option<usize>,
    /// The limit of dead containers on the node.
    pub total_max: Option<usize>,
    /// A container stays at least this long after it has exited.
    pub age_min: Duration,
}

impl Default for ContainerGcPolicy {
    fn default() -> Self {
        Self { per_container_max: Some(1), total_max: None, age_min: Duration::ZERO }
    }
}

impl ContainerGcPolicy {
    /// Returns the containers of `pods` to remove. `age` tells how long ago the container with an ID exited.
    pub fn excess<'a>(&self, pods: &[&'a RuntimePod], age: &dyn Fn(&str) -> Duration) -> Vec<&'a ContainerStatus> {
        let mut excess = Vec::new();
        let mut kept = Vec::new();
        let mut dead = 0;
        for pod in pods {
            let mut runs: BTreeMap<&str, usize> = BTreeMap::new();
            for container in &pod.containers {
                let newer = *runs.entry(&container.metadata.name).and_modify(|count| *count += 1).or_default();
                if container.state != ContainerState::Exited {
                    continue;
                }
                dead += 1;
                if newer > 0 && age(&container.id) >= self.age_min {
                    let is_excess = self.per_container_max.is_some_and(|max| newer > max);
                    if is_excess { excess.push(container) } else { kept.push(container) }
                }
            }
        }
        kept.sort_by_key(|container| std::cmp::Reverse(age(&container.id)));
        let above_total = self.total_max.map_or(0, |max| (dead - excess.len()).saturating_sub(max));
        excess.extend(kept.into_iter().take(above_total));
        excess
    }
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    /// The ID is the name and the attempt, and the image is the name.
    fn container(name: &str, attempt: u32, state: &str) -> ContainerStatus {
        let resources = coracle_json::to_value(coracle_cri::LinuxContainerResources::default()).expect("JSON");
        let status = json!({
            "id": format!("{name}{attempt}"), "sandbox_id": "", "metadata": {"name": name, "attempt": attempt},
            "state": state, "created_at": 0, "started_at": 0, "finished_at": 0, "exit_code": 0, "signal": 0,
            "reason": "", "message": "", "image": "", "image_ref": "", "image_id": name, "labels": {},
            "annotations": {}, "mounts": [], "log_path": "", "resources": resources, "stop_signal": "",
        });
        coracle_json::from_value(status).expect("a status")
    }

    #[test]
    fn frees_from_the_high_to_the_low_threshold() {
        let policy = ImageGcPolicy::default();
        assert_eq!([151, 150, 0].map(|available| policy.bytes_to_free(1000, available)), [0, 50, 200]);
        assert_eq!([5, 3].map(|gib| policy.bytes_to_free(1 << 40, gib << 30) >> 30), [0, 2]);
        assert_eq!(ImageGcPolicy { high_percent: 100, ..policy }.bytes_to_free(1000, 0), 0);
        assert_eq!(ImageGcPolicy { low_percent: 85, ..policy }.validate(), Err(PolicyError::ImageThresholds));
        assert_eq!(ImageGcPolicy { age_max: policy.age_min, ..policy }.validate(), Err(PolicyError::ImageAges));
    }

    #[test]
    fn images_go_by_last_use_and_age() {
        let image = |id: &str| Image {
            id: id.to_owned(),
            repo_tags: vec![format!("{id}:1")],
            pinned: id == "pinned",
            ..Image::default()
        };
        let images = ["recent", "earlier", "never", "running", "pinned", "new"].map(image);
        let start = Instant::now();
        let at = |second| start + Duration::from_secs(second);
        let mut ages = ImageAges::new(&images[..5], start);
        ages.touch("earlier", at(10));
        ages.touch("recent", at(20));
        let policy = ImageGcPolicy { age_max: Duration::from_secs(600), ..ImageGcPolicy::default() };
        let mut unused = |second| {
            let found = ages.unused(&policy, &images, &[container("running", 0, "Exited")], at(second));
            let names = found.iter().map(|image| format!("{}{}", image.id, if image.is_expired { "!" } else { "" }));
            names.collect::<Vec<_>>().join(" ")
        };
        assert_eq!(unused(30), "never earlier recent");
        assert_eq!(unused(150), "never new earlier recent");
        assert_eq!(unused(615), "never! new earlier! recent");

        let nameless = Image { repo_tags: Vec::new(), ..image("committed") };
        let counts =
            [616, 736].map(|second| ages.unused(&policy, std::slice::from_ref(&nameless), &[], at(second)).len());
        assert_eq!(counts, [0, 1]);
    }

    #[test]
    fn keeps_the_newest_runs() {
        let runs =
            [("a", 3, "Running"), ("a", 2, "Exited"), ("a", 1, "Exited"), ("b", 1, "Exited"), ("b", 0, "Exited")];
        let containers = runs.map(|(name, attempt, state)| container(name, attempt, state)).into();
        let pod = RuntimePod { containers, ..RuntimePod::default() };
        let age = |id: &str| Duration::from_secs(if id == "b0" { 100 } else { 10 });
        let default = ContainerGcPolicy::default();
        for (policy, expected) in [
            (default, "a1"),
            (ContainerGcPolicy { per_container_max: None, ..default }, ""),
            (ContainerGcPolicy { total_max: Some(2), ..default }, "a1 b0"),
            (ContainerGcPolicy { total_max: Some(0), ..default }, "a1 b0 a2"),
            (ContainerGcPolicy { per_container_max: Some(0), age_min: Duration::from_secs(60), ..default }, "b0"),
        ] {
            let ids: Vec<_> = policy.excess(&[&pod], &age).into_iter().map(|each| each.id.as_str()).collect();
            assert_eq!(ids.join(" "), expected, "{policy:?}");
        }
    }
}
