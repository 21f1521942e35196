//! An ordinary user with a delegated cgroup v2, which the host's kernel cannot offer.

use std::path::PathBuf;

use anyhow::{Context as _, Result};
use coracle_guest::{File, Guest, Options};
use coracle_testkit::{busybox_files, write_layout};

use super::{IMAGE, TIMEOUT, stripped_binary};

#[test]
#[ignore = "slow: boots a guest"]
fn a_delegated_cgroup_enforces_the_limits_of_its_controllers() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let layout = dir.path().join("busybox");
    write_layout(&layout, IMAGE, &busybox_files()?)?;
    let script = dir.path().join("rootless.sh");
    std::fs::write(&script, include_str!("rootless.sh"))?;
    let file = |source: PathBuf, target: &str| File { source, target: target.to_owned() };
    let files =
        vec![file(stripped_binary(dir.path()), "/bin/coracle"), file(layout, "/busybox"), file(script, "/rootless.sh")];
    let guest = Guest::start(&Options { files, ..Options::default() })?;
    // As systemd before 252 does, this delegates no cpu controller.
    let script = format!(
        "echo ada:x:1234:1234::/home/ada:/bin/sh >>/etc/passwd
        mkdir -p /home/ada /var/lib /var/log /sys/fs/cgroup/ada
        echo +memory +pids >/sys/fs/cgroup/cgroup.subtree_control
        echo 250 >/sys/fs/cgroup/ada/pids.max
        mount -o remount,nsdelegate /sys/fs/cgroup
        chown -R 1234:1234 /home/ada /sys/fs/cgroup/ada /busybox
        echo 8192 >/proc/sys/net/core/wmem_max
        sh -c 'echo $$ >/sys/fs/cgroup/ada/cgroup.procs; exec su - ada -c \"sh -ex /rootless.sh {IMAGE}\"' >/dev/console 2>&1 ||
            {{ cat /home/ada/up.log; false; }}"
    );
    guest.ok(&script, TIMEOUT * 2).map(drop).with_context(|| guest.console())
}
