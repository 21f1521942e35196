//! Puts a container's processes into a class of the resctrl file system. Source: OCI runtime specification, "IntelRdt".

use std::io::ErrorKind;
use std::path::{Path, PathBuf};

use coracle_cdi::IntelRdt;
use coracle_host::{Context as _, Error, Result};

use crate::spec::ContainerSpec;

/// Moves this process into the container's class, if it has one. Its children inherit the class.
pub(crate) fn join(spec: &ContainerSpec) -> Result<()> {
    let Some(rdt) = &spec.intel_rdt else { return Ok(()) };
    let root = mount_point().ok_or_else(|| Error::new("intelRdt needs a mounted resctrl file system", libc::ENOENT))?;
    join_below(&root, rdt, &spec.id)
}

/// Removes the groups that were made for this container alone.
pub(crate) fn leave(spec: &ContainerSpec) {
    if let Some(rdt) = &spec.intel_rdt
        && let Some(root) = mount_point()
    {
        let class = class_dir(&root, rdt, &spec.id);
        // A container that failed to start may have neither.
        std::fs::remove_dir(class.join("mon_groups").join(&spec.id)).ok();
        if rdt.clos_id.is_empty() {
            std::fs::remove_dir(class).ok();
        }
    }
}

fn mount_point() -> Option<PathBuf> {
    coracle_host::mount::mounts().ok()?.into_iter().find(|mount| mount.fs_type == "resctrl").map(|mount| mount.target)
}

fn class_dir(root: &Path, rdt: &IntelRdt, id: &str) -> PathBuf {
    root.join(if rdt.clos_id.is_empty() { id } else { &rdt.clos_id })
}

fn join_below(root: &Path, rdt: &IntelRdt, id: &str) -> Result<()> {
    let write = |path: PathBuf, text: &str| std::fs::write(&path, text).context(|| format!("write {}", path.display()));
    let create = |dir: &Path| match std::fs::create_dir(dir) {
        Err(error) if error.kind() == ErrorKind::AlreadyExists => Ok(()),
        other => other.context(|| format!("create {}", dir.display())),
    };

    let class = class_dir(root, rdt, id);
    let lines = [&rdt.l3_cache_schema, &rdt.mem_bw_schema].into_iter().chain(&rdt.schemata);
    let schemata = String::from_iter(lines.filter(|line| !line.is_empty()).map(|line| format!("{line}\n")));
    // A named class without a schema is one that the administrator has set up.
    if rdt.clos_id.is_empty() || !schemata.is_empty() {
        create(&class)?;
    }
    if !schemata.is_empty() {
        write(class.join("schemata"), &schemata)?;
    }
    // 0 is the thread that writes.
    write(class.join("tasks"), "0")?;
    if rdt.enable_monitoring {
        let group = class.join("mon_groups").join(id);
        create(&group)?;
        write(group.join("tasks"), "0")?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_class_is_created_unless_it_is_only_named() {
        let root = tempfile::tempdir().unwrap();
        let read = |path: &str| std::fs::read_to_string(root.path().join(path)).unwrap();
        let own =
            IntelRdt { l3_cache_schema: "L3:0=f".into(), schemata: vec!["MB:0=20".into()], ..IntelRdt::default() };
        join_below(root.path(), &own, "c").unwrap();
        assert_eq!([read("c/schemata"), read("c/tasks")], ["L3:0=f\nMB:0=20\n", "0"]);

        let named = IntelRdt { clos_id: "gold".into(), enable_monitoring: true, ..IntelRdt::default() };
        assert!(join_below(root.path(), &named, "c").unwrap_err().is_not_found());
        std::fs::create_dir_all(root.path().join("gold/mon_groups")).unwrap();
        join_below(root.path(), &named, "c").unwrap();
        assert_eq!([read("gold/tasks"), read("gold/mon_groups/c/tasks")], ["0", "0"]);
    }
}
