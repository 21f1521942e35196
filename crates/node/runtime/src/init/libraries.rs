//! Makes the libraries of a GPU's driver known to the container's loader.
//!
//! They are mounted into a directory that the loader searches anyway. Programs such as Triton look only in the loader's
//! cache, so the host's `ldconfig` also updates that, as it does under NVIDIA's container toolkit.

use std::convert::Infallible;
use std::ffi::CStr;
use std::fs::File;
use std::os::fd::OwnedFd;
use std::path::{Path, PathBuf};
use std::time::Duration;

use coracle_cdi::Library;
use coracle_host::caps::{self, Caps};
use coracle_host::mount::{self, Attributes};
use coracle_host::{Context as _, Result, fs as host_fs, process, seccomp};
use rustix::fs::{AtFlags, OFlags};

use super::Failure;
use crate::hooks::run_program;

/// glibc links it statically. On Ubuntu, the usual name is a script.
const LDCONFIG: [&str; 3] = ["/sbin/ldconfig.real", "/sbin/ldconfig", "/usr/sbin/ldconfig"];
const LDCONFIG_WAIT_MAX: Duration = Duration::from_secs(60);
/// Exists in the container only while `ldconfig` runs.
const CONFIGURATION: &CStr = c"/.coracle-ld.so.conf";

/// Adds the libraries to the root at `rootfs`. That must have no other mounts yet, so that no symlink of the image leads
/// to a volume or, through `/proc`, to the host.
pub(super) fn add(rootfs: &Path, libraries: &[Library]) -> std::result::Result<(), Failure> {
    if libraries.is_empty() {
        return Ok(());
    }
    let root = host_fs::open_dir(rootfs)?;
    let has = |path: &str| host_fs::open_in_root(&root, Path::new(path), OFlags::PATH, 0).is_ok();
    let dir = searched_dir(has);
    for library in libraries {
        let failed = |error| Failure::during(&format!("add {}", library.host_path.display()), error);
        attach(&root, &dir, library).map_err(failed)?;
    }

    // A host without glibc has no ldconfig, and an image without a cache has no program that reads one.
    let ldconfig = LDCONFIG.iter().find_map(|path| File::open(path).ok());
    let (Some(ldconfig), true) = (ldconfig, has("/etc/ld.so.cache")) else { return Ok(()) };
    let updated = run_program("", LDCONFIG_WAIT_MAX, || exec_ldconfig(&ldconfig, rootfs, &dir));
    rustix::fs::unlinkat(&root, &CONFIGURATION[1..], AtFlags::empty()).ok();
    updated.map_err(|error| Failure::during("update the loader's cache with the host's ldconfig", error))
}

/// Returns a directory in which the image's loader looks without being told. `has` is whether the image has a path.
fn searched_dir(has: impl Fn(&str) -> bool) -> PathBuf {
    let multiarch = format!("/usr/lib/{}-linux-gnu", std::env::consts::ARCH);
    if has("/etc/debian_version") {
        return multiarch.into();
    }
    // Fedora and SUSE keep /usr/lib for 32 bits. Alpine and Arch search only that.
    if has("/usr/lib64/libc.so.6") || has("/lib64/libc.so.6") && has("/usr/lib64") { "/usr/lib64" } else { "/usr/lib" }
        .into()
}

fn attach(root: &OwnedFd, dir: &Path, library: &Library) -> Result<()> {
    let name = library.host_path.file_name().unwrap_or_default();
    let tree = mount::clone_tree(&library.host_path, false)?;
    let propagation = Some(mount::Propagation::Private);
    mount::set_attributes(&tree, Attributes { readonly: true, recursive: false, propagation })?;
    mount::attach(&tree, host_fs::touch_in_root(root, &dir.join(name))?)?;

    let parent = host_fs::open_in_root(root, dir, OFlags::PATH, 0)?;
    for link in &library.links {
        // The image or an earlier start may have one for another version.
        rustix::fs::unlinkat(&parent, link, AtFlags::empty()).ok();
        rustix::fs::symlinkat(name, &parent, link).context(|| format!("link {link}"))?;
    }
    Ok(())
}

/// `ldconfig` parses the image's files, so it runs inside the image, and may do no more than write there.
fn exec_ldconfig(program: &File, rootfs: &Path, dir: &Path) -> std::result::Result<Infallible, Failure> {
    rustix::process::chroot(rootfs).context(|| "enter the root".to_owned())?;
    process::change_dir(Path::new("/"))?;
    let configuration = CONFIGURATION.to_string_lossy();
    // The directories of the image's own configuration keep their precedence.
    std::fs::write(&*configuration, format!("include /etc/ld.so.conf\n{}\n", dir.display()))?;

    let kept = Caps::from_name("DAC_OVERRIDE").unwrap_or_default();
    caps::limit_bounding(kept)?;
    caps::apply(kept)?;
    seccomp::set_no_new_privs()?;
    process::close_on_exec_from(3)?;
    let arguments = [c"ldconfig", c"-X", c"-f", CONFIGURATION];
    nix::unistd::fexecve::<_, _, &CStr>(program, &arguments, &[]).map_err(|errno| std::io::Error::from(errno).into())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_distribution_gets_a_directory_that_it_searches() {
        let dir = |paths: &[&str]| searched_dir(|path| paths.contains(&path)).display().to_string();
        assert!(dir(&["/etc/debian_version", "/usr/lib64"]).ends_with("-linux-gnu"));
        assert_eq!(dir(&["/usr/lib64", "/usr/lib64/libc.so.6"]), "/usr/lib64");
        assert_eq!(dir(&["/usr/lib64", "/lib64/libc.so.6"]), "/usr/lib64");
        assert_eq!(dir(&["/usr/lib64"]), "/usr/lib");
    }
}
