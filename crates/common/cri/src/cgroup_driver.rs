//! How the kubelet and the runtime name cgroups. Source: CRI `CgroupDriver`, systemd.slice(5).

/// Who creates the cgroups of pods. The kubelet and the runtime must agree.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub enum CgroupDriver {
    /// Directories are created directly.
    #[default]
    Cgroupfs,
    /// Cgroups are units of systemd.
    Systemd,
}

impl CgroupDriver {
    /// Returns the path from the root of the hierarchy for a cgroup with the given name, such as `a/b-c`: `/a/b-c`, or
    /// `/a.slice/a-b_c.slice`.
    #[must_use]
    pub fn path(self, name: &str) -> String {
        let components = name.split('/').filter(|component| !component.is_empty());
        match self {
            Self::Cgroupfs => components.flat_map(|component| ["/", component]).collect(),
            Self::Systemd => {
                let escaped: Vec<String> = components.map(|component| component.replace('-', "_")).collect();
                slice_path(&format!("{}.slice", escaped.join("-")))
            }
        }
    }
}

impl std::fmt::Display for CgroupDriver {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(if *self == Self::Systemd { "systemd" } else { "cgroupfs" })
    }
}

impl std::str::FromStr for CgroupDriver {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text {
            "cgroupfs" => Ok(Self::Cgroupfs),
            "systemd" => Ok(Self::Systemd),
            _ => Err("must be cgroupfs or systemd"),
        }
    }
}

/// Returns the cgroup of a slice, whose name lists its ancestors: `a-b.slice` is `/a.slice/a-b.slice`.
#[must_use]
pub fn slice_path(slice: &str) -> String {
    let name = slice.trim_end_matches(".slice");
    let ancestors = name.match_indices('-').filter_map(|(at, _)| name.get(..at));
    ancestors.chain([name]).flat_map(|name| ["/", name, ".slice"]).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_cgroups_as_each_driver_does() {
        assert_eq!(CgroupDriver::Cgroupfs.path("a/burstable/pod1-2"), "/a/burstable/pod1-2");
        assert_eq!(CgroupDriver::Systemd.path("/a-b/pod1-2"), "/a_b.slice/a_b-pod1_2.slice");
    }
}
