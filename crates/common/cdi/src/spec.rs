//! The content of a spec, and the rules for its values. Source: `ContainerEdits.Validate` of CDI's library.

use std::path::{Path, PathBuf};

use coracle_api_keys::{CDI, Case};
use coracle_json::Value;
use serde::{Deserialize, Serialize};

/// The mount options that the runtime applies. Each also has a recursive form, with the prefix `r`.
const APPLIED: &str = "ro rw bind private slave shared suid nosuid dev nodev exec noexec symfollow nosymfollow";
/// These only concern time stamps and the kernel's log, or name a default.
const HARMLESS: &str = "atime noatime diratime nodiratime relatime norelatime strictatime nostrictatime lazytime nolazytime \
    iversion noiversion silent loud defaults async nomand";

#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub(crate) struct Spec {
    pub kind: String,
    pub devices: Vec<Device>,
    /// For containers with any of the devices.
    pub container_edits: Edits,
}

#[derive(Debug, Clone, Deserialize)]
#[serde(rename_all = "camelCase")]
pub(crate) struct Device {
    /// YAML makes a number of an unquoted `0`.
    name: Value,
    #[serde(default)]
    pub container_edits: Edits,
}

/// Changes to a container.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Edits {
    /// `NAME=value` entries, which replace the container's.
    pub env: Vec<String>,
    /// The nodes to create, and to allow in the container's cgroup.
    pub device_nodes: Vec<DeviceNode>,
    /// Further devices to allow in the container's cgroup.
    pub device_cgroup_rules: Vec<CgroupRule>,
    /// The mounts to add.
    pub mounts: Vec<Mount>,
    /// The programs to run.
    pub hooks: Vec<Hook>,
    /// Supplementary groups of the container's processes.
    pub additional_gids: Vec<u32>,
    /// The container's share of the CPU's cache and memory bandwidth.
    pub intel_rdt: Option<IntelRdt>,
    /// The interfaces to move into the container's network namespace.
    pub net_devices: Vec<NetDevice>,
    /// What a vendor's spec does with mounts and hooks, a built-in spec does with this. No file has it.
    #[serde(skip)]
    pub libraries: Vec<Library>,
}

/// A device node. What it omits comes from the host's node.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct DeviceNode {
    /// The path in the container.
    pub path: PathBuf,
    /// The path on the host, if it differs.
    pub host_path: Option<PathBuf>,
    /// `b` for a block device, `c` or `u` for a character device, `p` for a FIFO.
    pub r#type: String,
    /// The driver's number.
    pub major: u32,
    /// The device's number within its driver.
    pub minor: u32,
    /// The permission bits.
    pub file_mode: Option<u32>,
    /// What the cgroup allows: a subset of `rwm`, or `none`. Empty means all.
    pub permissions: String,
    /// The owner in the container.
    pub uid: Option<u32>,
    /// The group in the container.
    pub gid: Option<u32>,
}

/// Allows devices by their numbers.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default)]
pub struct CgroupRule {
    /// `b` or `c`.
    pub r#type: String,
    /// The driver's number.
    pub major: u32,
    /// The device's number, or -1 for all.
    pub minor: i64,
    /// A subset of `rwm`. Empty means all.
    pub permissions: String,
}

/// A mount.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Mount {
    /// The source.
    pub host_path: PathBuf,
    /// The mount point.
    pub container_path: PathBuf,
    /// The type of file system, unless [`Self::is_bind`].
    pub r#type: String,
    /// As for mount(8).
    pub options: Vec<String>,
}

/// A program that runs at a stage of the container's life.
#[derive(Debug, Clone, Default, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct Hook {
    /// The name of a [`Stage`].
    pub hook_name: String,
    /// The program.
    pub path: PathBuf,
    /// Starts with the program's name.
    pub args: Vec<String>,
    /// `NAME=value` entries.
    pub env: Vec<String>,
    /// In seconds.
    pub timeout: Option<u64>,
}

/// When a hook runs, in the order of a container's life. Source: OCI runtime specification, "POSIX-platform Hooks".
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub enum Stage {
    /// The former name of [`Self::CreateRuntime`].
    Prestart,
    /// In the runtime's namespaces, when the container's namespaces and mounts exist.
    CreateRuntime,
    /// A program of the host in the container's namespaces, before the root changes.
    CreateContainer,
    /// A program of the container, just before its command.
    StartContainer,
    /// In the runtime's namespaces, once the command runs.
    Poststart,
    /// In the runtime's namespaces, once the container has ended.
    Poststop,
}

/// A class of service of Intel's Resource Director Technology.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct IntelRdt {
    /// The name of the class. Without it, the container gets a class of its own.
    #[serde(rename = "closID")]
    pub clos_id: String,
    /// The line for the L3 cache.
    pub l3_cache_schema: String,
    /// The line for the memory bandwidth.
    pub mem_bw_schema: String,
    /// Further lines.
    pub schemata: Vec<String>,
    /// Whether the container gets a monitoring group.
    pub enable_monitoring: bool,
}

/// A network interface of the host.
#[derive(Debug, Clone, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default, rename_all = "camelCase")]
pub struct NetDevice {
    /// Its name on the host.
    pub host_interface_name: String,
    /// Its name in the container.
    pub name: String,
}

/// A shared library of the host, which the container's loader must find.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct Library {
    /// The file.
    pub host_path: PathBuf,
    /// The names of its symlinks, such as its SONAME.
    pub links: Vec<String>,
}

/// Returns whether `document` is a spec whose edits are all valid.
#[must_use]
pub fn is_valid_spec(document: Value) -> bool {
    Spec::parse(document).is_ok_and(|spec| spec.all_edits().all(|edits| edits.validate().is_ok()))
}

impl Spec {
    /// As upstream, an unknown key makes the whole spec unusable.
    pub(crate) fn parse(mut document: Value) -> Result<Self, String> {
        if let Some(key) = CDI.check(&mut document, Case::Any).map_err(|error| error.to_string())?.first() {
            return Err(format!("unknown key {key}"));
        }
        coracle_json::from_value(document).map_err(|error| error.to_string())
    }

    pub fn qualified_names(&self) -> impl Iterator<Item = String> {
        self.devices.iter().map(|device| format!("{}={}", self.kind, device.name()))
    }

    pub fn all_edits(&self) -> impl Iterator<Item = &Edits> {
        [&self.container_edits].into_iter().chain(self.devices.iter().map(|device| &device.container_edits))
    }

    /// Returns a spec that has each GPU under its index and under its other name, and all of them under `all`.
    pub fn of_gpus(kind: &str, gpus: &[(Option<String>, Vec<PathBuf>)], container_edits: Edits) -> Self {
        let device = |name: &str, paths: &[PathBuf]| Device {
            name: name.into(),
            container_edits: Edits { device_nodes: DeviceNode::for_any_user(paths), ..Edits::default() },
        };
        let mut devices = Vec::new();
        for (index, (other_name, paths)) in gpus.iter().enumerate() {
            devices.push(device(&index.to_string(), paths));
            devices.extend(other_name.as_deref().map(|name| device(name, paths)));
        }
        devices.push(device("all", &Vec::from_iter(gpus.iter().flat_map(|(_, paths)| paths.clone()))));
        Self { kind: kind.to_owned(), devices, container_edits }
    }
}

impl Device {
    pub fn name(&self) -> String {
        self.name.as_str().map_or_else(|| self.name.to_string(), str::to_owned)
    }
}

impl Edits {
    /// Returns the files of the host that must exist.
    pub(crate) fn host_files(&self) -> impl Iterator<Item = &Path> {
        let mounts = self.mounts.iter().filter(|mount| mount.is_bind()).map(|mount| mount.host_path.as_path());
        let nodes = self.device_nodes.iter().filter(|node| !node.is_complete()).map(DeviceNode::host_path);
        let hooks = self.hooks.iter().filter(|hook| hook.stage() != Some(Stage::StartContainer));
        mounts.chain(hooks.map(|hook| hook.path.as_path())).chain(nodes)
    }

    /// Replaces `/var/lib/kubelet` by `root` in the paths on the host.
    pub(crate) fn move_to_kubelet_root(&mut self, root: &Path) {
        let moved = |path: &Path| {
            let inner = path.strip_prefix("/var/lib/kubelet").ok()?;
            (!path.starts_with(root)).then(|| root.join(inner))
        };

        for node in &mut self.device_nodes {
            node.host_path = moved(node.host_path()).or(node.host_path.take());
        }
        let mounts = self.mounts.iter_mut().map(|mount| &mut mount.host_path);
        for path in mounts.chain(self.hooks.iter_mut().map(|hook| &mut hook.path)) {
            if let Some(new) = moved(path) {
                *path = new;
            }
        }
    }

    pub(crate) fn validate(&self) -> Result<(), String> {
        let ensure = |is_valid: bool, what: String| if is_valid { Ok(()) } else { Err(format!("invalid {what}")) };
        let is_access = |text: &str| text.chars().all(|letter| "rwm".contains(letter));

        for entry in self.env.iter().chain(self.hooks.iter().flat_map(|hook| &hook.env)) {
            ensure(entry.find('=').is_some_and(|at| at > 0), format!("environment variable {entry:?}"))?;
        }
        for DeviceNode { path, r#type, permissions, .. } in &self.device_nodes {
            let is_valid = path.file_name().is_some()
                && ["", "b", "c", "u", "p"].contains(&r#type.as_str())
                && (permissions == "none" || is_access(permissions));
            ensure(
                is_valid,
                format!("device node {path:?} with the type {type:?} and the permissions {permissions:?}"),
            )?;
        }
        for CgroupRule { r#type, major, minor, permissions } in &self.device_cgroup_rules {
            let is_valid = ["b", "c"].contains(&r#type.as_str())
                && *major > 0
                && (*minor == -1 || u32::try_from(*minor).is_ok())
                && is_access(permissions);
            ensure(is_valid, format!("device cgroup rule \"{type} {major}:{minor} {permissions}\""))?;
        }
        for hook in &self.hooks {
            ensure(hook.stage().is_some(), format!("hook name {:?}", hook.hook_name))?;
            ensure(hook.path.is_absolute(), format!("hook path {:?}, which must be absolute", hook.path))?;
            ensure(hook.timeout != Some(0), format!("timeout 0 of the hook {:?}", hook.path))?;
        }
        for NetDevice { host_interface_name: old, name: new } in &self.net_devices {
            ensure(!old.is_empty() && !new.is_empty(), format!("network device {old:?} with the name {new:?}"))?;
        }
        if let Some(IntelRdt { clos_id: id, .. }) = &self.intel_rdt {
            ensure(id != "." && id != ".." && !id.contains(['/', '\n']), format!("closID {id:?}"))?;
        }
        self.mounts.iter().try_for_each(Mount::check_options)
    }
}

impl DeviceNode {
    /// Returns the path of the host's node.
    #[must_use]
    pub fn host_path(&self) -> &Path {
        self.host_path.as_deref().unwrap_or(&self.path)
    }

    /// Returns whether the node can be created without looking at the host's.
    #[must_use]
    pub fn is_complete(&self) -> bool {
        self.r#type == "p" || (!self.r#type.is_empty() && self.major != 0)
    }

    /// The host's nodes may belong to a group, whose ID no image knows. The cgroup decides who may use the copies.
    pub(crate) fn for_any_user(paths: &[PathBuf]) -> Vec<Self> {
        paths.iter().map(|path| Self { path: path.clone(), file_mode: Some(0o666), ..Self::default() }).collect()
    }
}

impl Hook {
    /// Returns `None` for an unknown name.
    #[must_use]
    pub fn stage(&self) -> Option<Stage> {
        Stage::ALL.into_iter().find(|stage| stage.name() == self.hook_name)
    }
}

impl Stage {
    /// All stages, in their order.
    pub const ALL: [Self; 6] = [
        Self::Prestart,
        Self::CreateRuntime,
        Self::CreateContainer,
        Self::StartContainer,
        Self::Poststart,
        Self::Poststop,
    ];

    /// Returns the name in a spec and in `config.json`.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Prestart => "prestart",
            Self::CreateRuntime => "createRuntime",
            Self::CreateContainer => "createContainer",
            Self::StartContainer => "startContainer",
            Self::Poststart => "poststart",
            Self::Poststop => "poststop",
        }
    }
}

impl Mount {
    /// Returns whether it mounts a path of the host, and not a new file system.
    #[must_use]
    pub fn is_bind(&self) -> bool {
        ["", "bind", "none"].contains(&self.r#type.as_str()) || self.last_of("bind").is_some()
    }

    /// Returns the last of the options in `names`, which are separated by spaces. It finds their recursive forms too.
    #[must_use]
    pub fn last_of(&self, names: &'static str) -> Option<&'static str> {
        self.options.iter().rev().find_map(|option| find(option, names))
    }

    /// Returns the options that the kernel passes to the file system, with an empty value for a flag.
    pub fn file_system_options(&self) -> impl Iterator<Item = (&str, &str)> {
        let is_general = |option: &str| find(option, APPLIED).or(find(option, HARMLESS)).is_some();
        let others = self.options.iter().filter(move |option| !option.is_empty() && !is_general(option));
        others.map(|option| option.split_once('=').unwrap_or((option, "")))
    }

    /// The kernel checks the options of a new file system. Source: runc `parseMountOptions`.
    fn check_options(&self) -> Result<(), String> {
        match self.file_system_options().next() {
            Some((name, _)) if self.is_bind() => Err(format!("the mount option {name:?} is not supported")),
            _ => Ok(()),
        }
    }

    pub(crate) fn read_only(host_path: &Path, container_path: &Path) -> Self {
        let options = ["ro", "nosuid", "nodev", "rbind"].map(str::to_owned).into();
        Self { host_path: host_path.to_owned(), container_path: container_path.to_owned(), options, ..Self::default() }
    }
}

/// Finds an option or its recursive form among names that are separated by spaces.
fn find(option: &str, names: &'static str) -> Option<&'static str> {
    names.split(' ').find(|name| option == *name || option.strip_prefix('r') == Some(name))
}

#[cfg(test)]
mod tests {
    use coracle_json::json;

    use super::*;

    fn edits(edits: Value) -> Result<Edits, String> {
        let edits = Spec::parse(json!({"containerEdits": edits}))?.container_edits;
        edits.validate().map(|()| edits)
    }

    #[test]
    fn keys_count_in_any_case_and_unknown_keys_are_refused() {
        let valid = edits(json!({"deviceNodes": [{"path": "/dev/a", "Permissions": "r"}], "hooks": null})).unwrap();
        assert_eq!(valid.device_nodes[0].permissions, "r");

        let error = edits(json!({"deviceNodes": [{"permission": "r"}]})).err();
        assert_eq!(error.as_deref(), Some("unknown key containerEdits.deviceNodes.permission"));
    }

    #[test]
    fn invalid_values_are_named() {
        let rule = |kind: &str, major: u32, minor: i64| json!({"deviceCgroupRules": [{"type": kind, "major": major, "minor": minor}]});
        assert!(edits(rule("c", 195, -1)).is_ok());
        for (invalid, expected) in [
            (rule("a", 1, 1), "invalid device cgroup rule"),
            (rule("c", 0, 1), "invalid device cgroup rule"),
            (rule("c", 1, -2), "invalid device cgroup rule"),
            (json!({"env": ["=a"]}), "invalid environment variable"),
            (json!({"deviceNodes": [{"path": "/dev/a", "permissions": "x"}]}), "invalid device node"),
            (json!({"hooks": [{"hookName": "later", "path": "/a"}]}), "invalid hook name"),
            (json!({"hooks": [{"hookName": "poststop", "path": "a"}]}), "invalid hook path"),
            (json!({"netDevices": [{"hostInterfaceName": "eth1"}]}), "invalid network device"),
            (json!({"intelRdt": {"closID": "../a"}}), "invalid closID"),
            (json!({"mounts": [{"options": ["mode=700"]}]}), "the mount option \"mode\" is not supported"),
        ] {
            let error = edits(invalid).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }

    #[test]
    fn each_of_upstreams_mount_options_is_known() {
        let mut refused = coracle_api_keys::upstream_names("runc-mount").unwrap();
        assert!(APPLIED.split(' ').chain(HARMLESS.split(' ')).all(|option| refused.contains(option)));

        refused.retain(|option| edits(json!({"mounts": [{"options": [*option]}]})).is_err());
        assert_eq!(
            Vec::from_iter(refused).join(" "),
            "dirsync idmap mand remount ridmap runbindable sync tmpcopyup unbindable"
        );
    }
}
