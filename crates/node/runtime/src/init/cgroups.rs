//! Moves processes into the cgroups of a container.

use std::fs::File;
use std::io::Write as _;
use std::os::fd::{AsFd, BorrowedFd};
use std::path::{Path, PathBuf};

use super::Failure;
use crate::spec::ContainerSpec;

/// The `cgroup.procs` files of a container, opened while the host's file system is still visible.
#[derive(Default)]
pub(super) struct CgroupFiles {
    files: Vec<(PathBuf, File)>,
    /// That of the container's first process, if it has moved to a nested cgroup v2.
    nested: Option<File>,
}

impl CgroupFiles {
    pub fn open(spec: &ContainerSpec) -> Result<Self, Failure> {
        let files = spec.cgroup_procs.iter().map(|path| match File::options().write(true).open(path) {
            Ok(file) => Ok((path.clone(), file)),
            Err(error) => Err(write_failed(path, &error)),
        });
        Ok(Self { files: files.collect::<Result<_, _>>()?, nested: None })
    }

    /// A cgroup v2 that enables controllers for its children accepts no processes. An exec then joins the cgroup of the
    /// container's first process. Source: runc `setnsProcess.start`.
    pub fn open_for_exec(spec: &ContainerSpec, init_pid: i32) -> Result<Self, Failure> {
        let membership = std::fs::read_to_string(format!("/proc/{init_pid}/cgroup")).unwrap_or_default();
        let nested = nested_procs_file(spec, &membership).and_then(|path| File::options().write(true).open(path).ok());
        Ok(Self { nested, ..Self::open(spec)? })
    }

    pub fn descriptors(&self) -> impl Iterator<Item = BorrowedFd<'_>> {
        self.files.iter().map(|(_, file)| file).chain(&self.nested).map(AsFd::as_fd)
    }

    /// `pid` 0 is the calling process.
    pub fn add(&self, pid: i32) -> Result<(), Failure> {
        let write = |mut file: &File| file.write_all(pid.to_string().as_bytes());
        for (path, file) in &self.files {
            let result = write(file).or_else(|error| self.nested.as_ref().map_or(Err(error), write));
            result.map_err(|error| write_failed(path, &error))?;
        }
        Ok(())
    }
}

/// `membership` is the content of `/proc/PID/cgroup`.
fn nested_procs_file(spec: &ContainerSpec, membership: &str) -> Option<PathBuf> {
    let [procs] = spec.cgroup_procs.as_slice() else { return None };
    let current = Path::new(membership.lines().find_map(|line| line.strip_prefix("0::"))?);
    let relative = current.strip_prefix(Path::new("/").join(&spec.cgroup)).ok()?;
    Some(procs.parent()?.join(relative).join("cgroup.procs"))
}

fn write_failed(path: &Path, error: &std::io::Error) -> Failure {
    let reason = coracle_host::describe(error.raw_os_error().unwrap_or(libc::EIO));
    format!("unable to apply cgroup configuration: failed to write {}: {reason}", path.display()).into()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn exec_follows_the_first_process_only_within_the_container() {
        let cgroup_procs = vec!["/sys/fs/cgroup/pod/c/cgroup.procs".into()];
        let spec = ContainerSpec { cgroup: "/pod/c".into(), cgroup_procs, ..ContainerSpec::default() };
        let nested = PathBuf::from("/sys/fs/cgroup/pod/c/init.scope/cgroup.procs");
        assert_eq!(nested_procs_file(&spec, "0::/pod/c/init.scope\n"), Some(nested));
        assert_eq!(nested_procs_file(&spec, "0::/elsewhere\n"), None);
    }
}
