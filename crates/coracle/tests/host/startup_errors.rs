//! Rejected starts that only root can provoke.

use coracle_testkit::{coracle_binary, isolated_command};

use crate::no_node::TestDir;

#[test]
fn rejects_host_without_cgroups() {
    let dir = TestDir::new();
    let data = dir.path("data");
    // Reproduces the mounts that `ip netns exec` leaves.
    let hidden = "umount -l /sys && mount -t tmpfs none /sys && exec \"$0\" \"$@\"";
    let mut up = isolated_command("unshare");
    up.args(["--mount", "sh", "-c", hidden, coracle_binary(), "up", "--listen", "127.0.0.1:0"]);
    up.arg("--kubeconfig").arg(dir.path("kubeconfig")).arg("--data-dir").arg(&data);
    let output = up.output().expect("run");
    let text = String::from_utf8_lossy(&output.stderr);
    assert!(text.contains("nsenter --net="), "{text}");
    assert!(!data.exists(), "the next start may choose another name for the node");
}
