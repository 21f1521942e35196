//! Chooses the SELinux labels of pods and containers, and labels their files.
//!
//! A sandbox keeps the labels that it was created with, or none: its shim may be of a release that applies no label.
//! Source: containerd `internal/cri/server` `buildLinuxSpec`, `WithMounts`.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};

use coracle_cri::{ContainerSecurityContext, Error, PodSandboxConfig, Result};
use coracle_selinux::{Labels, Options, Pool, files, free_level, policy};

use crate::runtime::{Runtime, internal};
use crate::spec::{ContainerSpec, MountSource};

/// The level that a sandbox holds until it is removed.
#[derive(Debug, Clone)]
pub(crate) struct HeldLevel {
    /// The pod's UID, if the runtime has chosen the level.
    chosen_for: Option<String>,
    level: String,
}

impl HeldLevel {
    pub fn of(config: &PodSandboxConfig, labels: &Labels) -> Self {
        let is_chosen = requested(config).level.is_empty() && !config.metadata.uid.is_empty();
        Self { chosen_for: is_chosen.then(|| config.metadata.uid.clone()), level: labels.level().to_owned() }
    }
}

impl Runtime {
    /// Returns the labels of a new sandbox, and holds its level.
    pub(crate) fn label_sandbox(&self, id: &str, config: &PodSandboxConfig) -> Result<Option<Labels>> {
        let Some(of_policy) = &self.config.selinux else { return Ok(None) };
        let mut state = self.state();
        let labels = for_sandbox(of_policy, id, config, &state.levels.values().collect::<Vec<_>>())?;
        policy::check(&labels).map_err(invalid)?;
        state.levels.insert(id.to_owned(), HeldLevel::of(config, &labels));
        Ok(Some(labels))
    }
}

/// Returns the labels of a container whose sandbox has the labels `of_sandbox`.
pub(crate) fn label_container(
    of_sandbox: Option<&Labels>,
    context: &ContainerSecurityContext,
) -> Result<Option<Labels>> {
    let labels = for_container(of_sandbox, context, coracle_selinux::is_enabled())?;
    labels.iter().try_for_each(policy::check).map_err(invalid)?;
    Ok(labels)
}

/// Puts the labels into a spec, and labels its layers and the paths in `volumes`. The upper directory must exist. Blocks.
pub(crate) fn apply(labels: &Labels, spec: &mut ContainerSpec, volumes: &[PathBuf]) -> Result<()> {
    spec.process.selinux_label.clone_from(&labels.process);
    spec.mount_label = Some(labels.file.clone());

    // The overlay has one label, but the kernel checks that of the layer when a program changes the protection of its memory.
    let of_volumes = spec.mounts.iter().filter_map(|mount| match &mount.source {
        MountSource::Image { layers, .. } => Some(layers),
        _ => None,
    });
    for layer in spec.layers.iter().chain(of_volumes.flatten()) {
        files::relabel_once(layer, &labels.image).map_err(internal)?;
    }
    files::relabel_once(&spec.upper, &labels.file).map_err(internal)?;
    volumes.iter().try_for_each(|path| files::relabel(path, &labels.file).map_err(internal))
}

/// Returns what gets a container's label: the mounts that ask for it, and those that the runtime has made in `own_dirs`.
pub(crate) fn volumes_of(spec: &ContainerSpec, mounts: &[coracle_cri::Mount], own_dirs: &[PathBuf]) -> Vec<PathBuf> {
    let mut volumes = Vec::new();
    // A `hostPath` may name a file of the runtime too, so each source is matched by its mount point.
    for mount in &spec.mounts {
        let MountSource::Path(source) = &mount.source else { continue };
        let request = mounts.iter().find(|request| Path::new("/").join(&request.container_path) == mount.target);
        let is_relabelled = match request {
            Some(request) => {
                request.selinux_relabel && Path::new(&request.host_path).canonicalize().is_ok_and(|it| it == *source)
            }
            None => own_dirs.iter().any(|dir| source.starts_with(dir)),
        };
        volumes.extend(is_relabelled.then(|| source.clone()));
    }
    volumes.extend(spec.shm.clone().filter(|_| !spec.has_host_ipc()));
    volumes
}

fn requested(config: &PodSandboxConfig) -> Options {
    config.linux.security_context.selinux.clone().unwrap_or_default()
}

fn for_sandbox(of_policy: &Labels, id: &str, config: &PodSandboxConfig, held: &[&HeldLevel]) -> Result<Labels> {
    let uid = config.metadata.uid.as_str();
    let mut options = requested(config);
    if options.level.is_empty() {
        options.level = match held.iter().find(|held| held.chosen_for.as_deref() == Some(uid)) {
            Some(earlier) => earlier.level.clone(),
            None => {
                let used: BTreeSet<&str> = held.iter().map(|held| held.level.as_str()).collect();
                free_level(if uid.is_empty() { id } else { uid }, Pool::Pods, &used).map_err(internal)?
            }
        };
    }
    of_policy.with(&options).map_err(invalid)
}

fn for_container(
    of_sandbox: Option<&Labels>,
    context: &ContainerSecurityContext,
    is_enabled: bool,
) -> Result<Option<Labels>> {
    let options = context.selinux.clone().unwrap_or_default();
    let Some(of_sandbox) = of_sandbox else {
        let confines = options != Options::default() && options.kind != "spc_t" && !context.privileged;
        if confines && is_enabled {
            let message = "seLinuxOptions cannot be applied: this node did not confine containers with SELinux when the \
                           pod started, and `coracle doctor` says why";
            return Err(Error::FailedPrecondition(message.to_owned()));
        }
        return Ok(None);
    };

    let labels = of_sandbox.with(&options).map_err(invalid)?;
    Ok(Some(if context.privileged { labels.unconfined() } else { labels }))
}

fn invalid(error: coracle_selinux::Error) -> Error {
    Error::InvalidArgument(error.to_string())
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::spec::{MountSpec, Propagation};

    fn of_policy() -> Labels {
        Labels {
            process: Some("u:r:container_t:s0".into()),
            file: "u:o:file_t:s0".into(),
            image: "u:o:ro_t:s0".into(),
            privileged: Some("u:r:spc_t:s0".into()),
        }
    }

    fn options(kind: &str, level: &str) -> Options {
        Options { kind: kind.into(), level: level.into(), ..Options::default() }
    }

    #[test]
    fn a_pod_keeps_its_level_and_gets_none_of_another() {
        let level = |uid: &str, requested: &str, held: &[&HeldLevel]| {
            let mut config = PodSandboxConfig::default();
            config.metadata.uid = uid.to_owned();
            config.linux.security_context.selinux = Some(options("", requested));
            HeldLevel::of(&config, &for_sandbox(&of_policy(), "id", &config, held).expect("labels"))
        };
        let usual = level("a", "", &[]);
        let named = level("b", &usual.level, &[&usual]);
        assert_eq!(named.level, usual.level);

        let other = level("a", "", &[&named]);
        assert_ne!(other.level, usual.level);
        assert_eq!(level("a", "", &[&other]).level, other.level);

        let nameless = level("", "", &[]);
        assert_ne!(level("", "", &[&nameless]).level, nameless.level);
    }

    #[test]
    fn a_container_changes_the_labels_of_its_sandbox() {
        let sandbox = of_policy().with(&options("", "s0:c1,c3")).expect("labels");
        let labels = |selinux, privileged| {
            let context = ContainerSecurityContext { selinux, privileged, ..Default::default() };
            let labels = for_container(Some(&sandbox), &context, true).expect("labels").expect("labels");
            format!("{} {}", labels.process.unwrap_or_default(), labels.file)
        };
        assert_eq!(labels(None, false), "u:r:container_t:s0:c1,c3 u:o:file_t:s0:c1,c3");
        assert_eq!(labels(Some(options("log_t", "")), false), "u:r:log_t:s0:c1,c3 u:o:file_t:s0:c1,c3");
        assert_eq!(labels(Some(options("log_t", "s0:c5")), true), "u:r:spc_t:s0 u:o:file_t:s0:c5");
    }

    #[test]
    fn options_that_would_confine_are_refused_in_a_sandbox_without_labels() {
        let is_accepted = |options, privileged, is_enabled| {
            let context = ContainerSecurityContext { selinux: Some(options), privileged, ..Default::default() };
            for_container(None, &context, is_enabled) == Ok(None)
        };
        assert!(!is_accepted(options("", "s0:c1"), false, true));
        assert!(is_accepted(options("", "s0:c1"), false, false) && is_accepted(options("", "s0:c1"), true, true));
        assert!(is_accepted(options("spc_t", ""), false, true) && is_accepted(options("", ""), false, true));
    }

    #[test]
    fn nothing_of_the_host_is_relabelled() {
        let dir = tempfile::tempdir().expect("a directory");
        let own = dir.path().canonicalize().expect("a directory");
        let mount = |source: &Path, target: &str| MountSpec {
            source: MountSource::Path(source.to_owned()),
            target: target.into(),
            readonly: false,
            recursive_readonly: false,
            restrictions: Vec::new(),
            propagation: Propagation::Private,
        };
        let request = |source: &Path, target: &str, selinux_relabel| coracle_cri::Mount {
            host_path: source.to_string_lossy().into_owned(),
            container_path: target.to_owned(),
            selinux_relabel,
            ..Default::default()
        };

        let requests =
            [request(&own, "/data", true), request(&own.join("x"), "/host", false), request(&own, "/cdi", true)];
        let mounts = vec![
            mount(&own, "/data"),
            mount(&own.join("x"), "/host"),
            mount(Path::new("/usr/lib"), "/cdi"),
            mount(&own.join("hosts"), "/etc/hosts"),
        ];
        let spec = ContainerSpec { mounts, shm: Some("/dev/shm".into()), ..ContainerSpec::default() };
        assert_eq!(volumes_of(&spec, &requests, std::slice::from_ref(&own)), [own.clone(), own.join("hosts")]);
    }
}
