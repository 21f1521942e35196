//! The comparison with containerd and dockerd, on cgroup v2.

use std::path::Path;
use std::time::Duration;

use coracle_guest::{File, Guest, Options};
use coracle_testkit::{ImageSpec, busybox_files, write_layout};

use super::{TIMEOUT, program_files, stripped_binary};
use crate::upstream::views;

/// Below `target`.
const PROGRAMS: &str = "conda-forge/bin/kubelet debian/usr/bin/containerd debian/usr/bin/containerd-shim-runc-v2 \
    debian/usr/bin/ctr debian/usr/sbin/runc debian/usr/lib/cni/loopback debian/usr/lib/cni/ptp \
    debian/usr/lib/cni/host-local dockerd/usr/sbin/dockerd docker-cli/usr/bin/docker";

#[test]
#[ignore = "slow: boots a guest"]
fn pods_and_containers_look_as_under_containerd_and_dockerd() {
    let dir = tempfile::tempdir().expect("create a directory");
    let image = ImageSpec { cmd: vec!["sleep".to_owned(), "3600".to_owned()], ..busybox_files().expect("busybox") };
    write_layout(&dir.path().join("image"), "1.0", &image).expect("layout");

    let target = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target").canonicalize().expect("target");
    let target = target.display();
    let programs = Vec::from_iter(PROGRAMS.split(' ').map(|path| format!("{target}/{path}")));
    let mut files = program_files(&Vec::from_iter(programs.iter().map(String::as_str).chain(["/usr/bin/mount"])));
    let own = [
        (stripped_binary(dir.path()), "/bin/coracle"),
        (dir.path().join("image"), "/root/image"),
        (views::DIR.into(), "/views"),
    ];
    files.extend(own.map(|(source, target)| File { source, target: target.to_owned() }));

    let kernel_arguments = "apparmor=0".into();
    let options = Options { files, kernel_arguments, memory_mib: 2048, disk_mib: 3072, ..Options::default() };
    let guest = Guest::start(&options).expect("a guest");
    let script = format!("PROGRAMS='{target}' sh /views/guest.sh >/root/out 2>&1 || {{ cat /root/out; exit 1; }}");
    guest.ok(&script, Duration::from_secs(3000)).expect("both sides are recorded");
    let [theirs, ours] = ["theirs", "ours"].map(|name| guest.ok(&format!("cat /root/{name}"), TIMEOUT).expect(name));
    views::compare(&theirs, &ours);
}
