//! What a developer's machine has and the host's kernel lacks: containers on cgroup v2, and pasta's AppArmor profile.

use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use coracle_guest::{File, Guest, Options};
use coracle_testkit::{busybox_files, write_layout};

use super::{IMAGE, TIMEOUT, apparmor_parser_files, stripped_binary};

#[test]
#[ignore = "slow: boots a guest"]
fn runs_in_a_cgroup_v2_container_and_under_pastas_profile() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let layout = dir.path().join("busybox");
    write_layout(&layout, IMAGE, &busybox_files()?)?;
    let script = dir.path().join("laptop.sh");
    std::fs::write(&script, include_str!("laptop.sh"))?;

    let file = |source: PathBuf, target: &str| File { source, target: target.to_owned() };
    // These programs need no library that the parser does not.
    let mut files = apparmor_parser_files();
    files.retain(|file| !file.target.starts_with("/etc/"));
    let of_host = ["/etc/apparmor.d", "/usr/bin/unshare", "/usr/bin/passt", "/usr/bin/passt.avx2"];
    files.extend(of_host.into_iter().filter(|path| Path::new(path).exists()).map(|path| file(path.into(), path)));
    files.extend([
        file(stripped_binary(dir.path()), "/bin/coracle"),
        file(layout, "/busybox"),
        file(script, "/laptop.sh"),
    ]);

    let guest = Guest::start(&Options { files, ..Options::default() })?;
    guest
        .ok(&format!("sh -ex /laptop.sh {IMAGE} >/dev/console 2>&1"), TIMEOUT * 2)
        .map(drop)
        .with_context(|| guest.console())
}
