//! A process that SIGKILL does not end, because it waits for a disk.

use std::process::Command;

use coracle_cri::{ContainerState, Mount, RuntimeService as _, SandboxState};

use crate::support::Fixture;

/// A file system on a loop device, which is thawed and unmounted on drop.
struct Disk(tempfile::TempDir);

impl Disk {
    fn sh(&self, script: &str) -> bool {
        Command::new("sh").args(["-c", script]).current_dir(self.0.path()).status().is_ok_and(|status| status.success())
    }
}

impl Drop for Disk {
    fn drop(&mut self) {
        self.sh("fsfreeze -u mounted; umount -l mounted");
    }
}

#[tokio::test]
async fn a_sandbox_stops_only_when_its_processes_have_exited() {
    let fixture = Fixture::new().await;
    let disk = Disk(tempfile::tempdir().unwrap());
    assert!(disk.sh("mkdir mounted && truncate -s 16M image && mkfs.ext4 -q image && mount -o loop image mounted"));
    let pod = fixture.pod("db").await;
    let mut config = fixture.config("db", "while :; do echo row >/disk/log; done");
    let host_path = disk.0.path().join("mounted").display().to_string();
    config.mounts.push(Mount { container_path: "/disk".into(), host_path, ..Mount::default() });
    let id = fixture.start_of(&pod, &config).await;

    fixture.wait_for("the first write", || disk.0.path().join("mounted/log").exists()).await;
    assert!(disk.sh("fsfreeze -f mounted"));
    let stat = format!("/proc/{}/stat", fixture.status(&id).await.pid.unwrap());
    fixture.wait_for("the write to hang", || std::fs::read_to_string(&stat).unwrap().contains(") D ")).await;

    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap_err();
    assert_eq!(fixture.status(&id).await.state, ContainerState::Running);
    assert_eq!(fixture.runtime.pod_sandbox_status(&pod.id).await.unwrap().state, SandboxState::Ready);

    drop(disk);
    assert_eq!(fixture.wait_exited(&id).await.exit_code, 137);
    fixture.runtime.stop_pod_sandbox(&pod.id).await.unwrap();
    fixture.end().await;
}
