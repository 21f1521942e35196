//! The mounts of a CDI spec. Source: runc `parseMountOptions`.

use std::path::Path;

use coracle_cdi::Mount;
use coracle_host::mount::Restriction;

use crate::prepare::check_target;
use crate::spec::{MountSource, MountSpec, Propagation};

pub(super) fn spec(mount: &Mount) -> Result<MountSpec, String> {
    let source = source(mount)?;
    let target = Path::new("/").join(&mount.container_path);
    check_target(&target, &source).map_err(|error| error.to_string())?;

    let propagation = match mount.last_of("private slave shared") {
        Some("shared") => Propagation::Bidirectional,
        Some("slave") => Propagation::HostToContainer,
        _ => Propagation::Private,
    };
    let is_on = |on: &str, off: &str| is_last(mount, on, off) || is_last(mount, &format!("r{on}"), &format!("r{off}"));
    let is_wanted =
        |restriction: &Restriction| is_on(restriction.option(), restriction.option().trim_start_matches("no"));
    Ok(MountSpec {
        source,
        target,
        readonly: is_on("ro", "rw"),
        recursive_readonly: is_last(mount, "rro", "rrw"),
        restrictions: Restriction::ALL.into_iter().filter(is_wanted).collect(),
        propagation,
    })
}

fn source(mount: &Mount) -> Result<MountSource, String> {
    if mount.is_bind() {
        let path = mount.host_path.canonicalize();
        let path = path.map_err(|error| format!("mount {}: {error}", mount.host_path.display()))?;
        let has = |name: &str| mount.options.iter().any(|option| option == name);
        let omits_submounts = has("bind") && !has("rbind") && path.is_dir();
        return Ok(if omits_submounts { MountSource::SingleMount(path) } else { MountSource::Path(path) });
    }

    let mut options =
        Vec::from_iter(mount.file_system_options().map(|(name, value)| (name.to_owned(), value.to_owned())));
    if mount.r#type == "tmpfs" {
        return Ok(MountSource::Tmpfs { options, exec: !is_last(mount, "noexec", "exec") });
    }
    if !mount.host_path.as_os_str().is_empty() {
        options.insert(0, ("source".to_owned(), mount.host_path.to_string_lossy().into_owned()));
    }
    Ok(MountSource::FileSystem { kind: mount.r#type.clone(), options })
}

/// Returns whether the option `on` is there, and no `off` follows it.
fn is_last(mount: &Mount, on: &str, off: &str) -> bool {
    mount.options.iter().rfind(|option| *option == on || *option == off).is_some_and(|option| option == on)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn with(kind: &str, options: &str) -> MountSpec {
        let options = options.split(',').map(str::to_owned).collect();
        spec(&Mount { host_path: "/".into(), container_path: "/host".into(), r#type: kind.to_owned(), options })
            .unwrap()
    }

    #[test]
    fn options_apply_and_the_last_wins() {
        let strict = with("", "rw,ro,bind,nosuid,rnodev,noexec,nosymfollow,noatime");
        assert!(strict.readonly && matches!(strict.source, MountSource::SingleMount(_)));
        assert_eq!(strict.restrictions, Restriction::ALL);

        let loose = with("dummy", "rbind,noexec,exec,rshared,rprivate");
        assert!(loose.restrictions.is_empty() && matches!(loose.source, MountSource::Path(_)));
        assert_eq!(loose.propagation, Propagation::Private);
    }

    #[test]
    fn a_new_file_system_gets_its_own_options() {
        let options = [("source", "/"), ("pagesize", "2M")].map(|(name, value)| (name.to_owned(), value.to_owned()));
        let expected = MountSource::FileSystem { kind: "hugetlbfs".to_owned(), options: options.into() };
        assert_eq!(with("hugetlbfs", "nosuid,pagesize=2M").source, expected);
    }
}
