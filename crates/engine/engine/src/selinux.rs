//! The SELinux labels of containers, which are chosen at creation, and of what they mount.
//!
//! Source: Docker's `generateSecurityOpt` and `MountPoint.Setup`.

use std::collections::BTreeSet;

use coracle_selinux::{Labels, Options, Pool, files, free_level, policy, setting};

use crate::{Config, Container, Engine, Error, IpcMode, Mount, MountSource, Record, Relabel, Result, Security};

/// The value of `label=` that lifts the confinement.
pub const DISABLE_LABEL: &str = "disable";

/// What the values of `--security-opt label=` ask for.
#[derive(Debug, Default, PartialEq, Eq)]
struct Request {
    options: Options,
    file_type: Option<String>,
    is_disabled: bool,
}

impl Request {
    fn parse(values: &[String]) -> Result<Self> {
        let mut request = Self::default();
        for value in values {
            match value.split_once(':') {
                None if value == DISABLE_LABEL => request.is_disabled = true,
                Some(("user", user)) => user.clone_into(&mut request.options.user),
                Some(("role", role)) => role.clone_into(&mut request.options.role),
                Some(("type", kind)) => kind.clone_into(&mut request.options.kind),
                Some(("level", level)) => level.clone_into(&mut request.options.level),
                Some(("filetype", kind)) => request.file_type = Some(kind.to_owned()),
                _ => {
                    let known = "disable, or user:, role:, type:, level: or filetype: with a value";
                    return Err(Error::Invalid(format!("bad label option {value:?}: use {known}")));
                }
            }
        }
        Ok(request)
    }
}

impl Engine {
    /// Returns the labels of a new container, if this engine confines its containers. The engine must be locked.
    pub(crate) fn choose_labels(&self, record: &Record) -> Result<Option<Labels>> {
        let security = &record.config.security;
        let Some(of_policy) = setting::labels_for(&self.data_dir)? else {
            if coracle_selinux::is_enabled() && security.asks_for_label() {
                let path = setting::path(&self.data_dir);
                let remedy = format!("docs/guides/selinux.md says how to turn it on in {}", path.display());
                return Err(Error::Invalid(format!("this engine does not confine containers with SELinux: {remedy}")));
            }
            return Ok(None);
        };

        check_mounts(&record.config)?;
        let labels = for_container(&of_policy, record, &self.records()?)?;
        policy::check(&labels)?;
        Ok(Some(labels))
    }

    /// Labels the volumes, and the paths of the host that have `z` or `Z`.
    pub(crate) fn label_mounts(&self, container: &Container) -> Result<()> {
        let Some(labels) = &container.record.selinux else { return Ok(()) };
        for mount in &container.config().mounts {
            let (path, is_own) = match &mount.source {
                MountSource::Bind(path) if !mount.options.is_redirected() => (path.clone(), false),
                // A volume with options may be a directory of the host.
                MountSource::Volume { name, .. } => {
                    (self.volume_source(name), self.volume(name)?.file_system().is_none_or(|it| it.is_tmpfs()))
                }
                _ => continue,
            };
            match mount.options.relabel {
                Some(Relabel::Private) => files::relabel(&path, &labels.file)?,
                Some(Relabel::Shared) => files::relabel(&path, &labels.shared_file())?,
                None if is_own => files::relabel_once(&path, &labels.shared_file())?,
                None => {}
            }
        }
        Ok(())
    }
}

/// Fails for `z` or `Z` on a system directory.
fn check_mounts(config: &Config) -> Result<()> {
    for Mount { source, options, .. } in &config.mounts {
        if let (MountSource::Bind(path), Some(_)) = (source, options.relabel) {
            files::check_relabel(path)?;
        }
    }
    Ok(())
}

fn for_container(of_policy: &Labels, record: &Record, others: &[Record]) -> Result<Labels> {
    let security = &record.config.security;
    let request = Request::parse(&security.labels)?;

    let mut labels = match peer_labels(security, others)?.filter(|_| security.labels.is_empty()) {
        Some(Some(of_peer)) => of_peer.clone(),
        peer => {
            let labelled = others.iter().filter_map(|other| other.selinux.as_ref());
            let used: BTreeSet<&str> = labelled.map(Labels::level).collect();
            let level = free_level(&record.id, Pool::Engine, &used)?;
            let own = of_policy.with(&Options { level, ..Options::default() })?.with(&request.options)?;
            // The peer was created before labels were turned on.
            if peer.is_some() { own.unconfined() } else { own }
        }
    };
    if let Some(kind) = &request.file_type {
        labels = labels.with_file_type(kind)?;
    }

    // A confined process could not use what is in the host's namespaces.
    let shares_host = (security.host_pid || security.host_ipc) && security.labels.is_empty();
    Ok(if request.is_disabled || security.privileged || shares_host { labels.unconfined() } else { labels })
}

/// Returns the labels of the container whose PID or IPC namespace is joined, if there is one.
fn peer_labels<'a>(security: &Security, others: &'a [Record]) -> Result<Option<Option<&'a Labels>>> {
    let of_ipc = if let IpcMode::Container(id) = &security.ipc { Some(id) } else { None };
    let ids = security.pid_container.iter().chain(of_ipc);
    let mut all = ids.map(|id| others.iter().find(|other| other.id == *id).and_then(|other| other.selinux.as_ref()));

    let first = all.next();
    if security.labels.is_empty() && all.any(|other| Some(other) != first) {
        return Err(Error::Invalid("--ipc and --pid containers SELinux labels aren't the same".to_owned()));
    }
    Ok(first)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn record(id: &str, others: &[Record], change: impl FnOnce(&mut Security)) -> Result<Record> {
        let of_policy = Labels {
            process: Some("u:r:container_t:s0".into()),
            file: "u:o:file_t:s0".into(),
            image: "u:o:ro_t:s0".into(),
            privileged: Some("u:r:spc_t:s0".into()),
        };
        let mut record = Record { id: id.to_owned(), ..Record::default() };
        change(&mut record.config.security);
        record.selinux = Some(for_container(&of_policy, &record, others)?);
        Ok(record)
    }

    fn process(record: Result<Record>) -> String {
        record.expect("a record").selinux.and_then(|labels| labels.process).unwrap_or_default()
    }

    #[test]
    fn options_change_the_label_or_lift_it() {
        let with =
            |values: &[&str]| record("a", &[], |it| it.labels = values.iter().map(ToString::to_string).collect());
        assert_eq!(process(with(&["type:a_t", "level:s0:c1,c2"])), "u:r:a_t:s0:c1,c2");
        let file = with(&["filetype:b_t", "level:s0:c1"]).expect("a record").selinux.expect("labels").file;
        assert_eq!(file, "u:o:b_t:s0:c1");
        assert!(with(&["kind:a_t"]).is_err() && with(&["nested"]).is_err() && with(&["type:a\""]).is_err());

        let changes: [fn(&mut Security); 3] =
            [|it| it.privileged = true, |it| it.host_pid = true, |it| it.host_ipc = true];
        for unconfined in changes.map(|change| record("a", &[], change)).into_iter().chain([with(&["disable"])]) {
            assert_eq!(process(unconfined), "u:r:spc_t:s0");
        }
    }

    #[test]
    fn only_a_shared_namespace_shares_the_level() -> Result<()> {
        let first = record("a", &[], |_| ())?;
        // The same ID would lead to the same level.
        let second = Record { id: "b".to_owned(), ..record("a", std::slice::from_ref(&first), |_| ())? };
        assert_ne!(first.selinux, second.selinux);

        let others = [first, second, Record { id: "old".to_owned(), ..Record::default() }];
        let joining = |pid: &str, ipc: &str| {
            record("c", &others, |it| (it.pid_container, it.ipc) = (Some(pid.into()), IpcMode::Container(ipc.into())))
        };
        assert_eq!(joining("a", "a")?.selinux, others[0].selinux);
        assert_eq!(process(joining("old", "old")), "u:r:spc_t:s0");
        assert!(joining("a", "b").is_err());
        Ok(())
    }
}
