//! How a user's processes fit into the host: its files, its limit of processes, and systemd.

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, busybox_files, coracle_binary, isolated_command, write_layout};

use super::User;

#[test]
fn a_named_file_is_the_hosts_or_the_command_fails() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "", ":/usr/bin:/bin")?;
    write_layout(&user.machine.dir().join("busybox"), "busybox:1", &busybox_files()?)?;
    user.machine
        .sh("chmod -R a+rX busybox; mkdir private; mount -t tmpfs none private; mount --make-private private
        mount --make-shared /run")?;
    user.sh("coracle load -i ../busybox; coracle run -d --name app busybox:1 sleep 999")?;

    user.machine.sh("for disk in /run/media/ada/disk private/disk; do mkdir -p $disk; chown 1234 $disk; mount -t tmpfs none $disk; done
        install -d -o 1234 /run/later")?;
    for dir in ["/run/media/ada/disk", "/run/later"] {
        user.sh(&format!(
            "coracle run --rm -v {dir}:/out busybox:1 touch /out/result; coracle save -o {dir}/image.tar busybox:1
            ls {dir}/result {dir}/image.tar"
        ))?;
    }
    for command in [
        "save -o /run/image.tar busybox:1",
        "save -o ../private/disk/image.tar busybox:1",
        "export -o /var/log/files.tar app",
        "cp app:/bin/busybox /run/busybox",
        "build -o /run/files ../busybox",
        "run --rm -v /run/data:/data busybox:1 true",
    ] {
        let refused = user.sh(&format!("! coracle {command}"))?;
        ensure!(refused.contains("does not see the host's"), "{command}: {refused}");
    }
    user.sh(
        "coracle save -o /dev/stdout busybox:1 | wc -c; coracle run --rm -v /var/run:/a -v /sys:/b busybox:1 true",
    )?;
    user.sh("coracle reset --keep-engine=false --yes").map(drop)
}

#[test]
fn a_mount_has_the_hosts_files_or_a_warning() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "", ":/usr/bin:/bin")?;
    write_layout(&user.machine.dir().join("busybox"), "busybox:1", &busybox_files()?)?;
    user.machine
        .sh("chmod -R a+rX busybox; for dir in /var/lib /var/log; do mount -t tmpfs -o mode=755 none $dir; done
        install -d -o 1234 /var/log/app; ln -s ../lib/late /var/log/link")?;
    user.sh("coracle load -i ../busybox")?;
    let started = user.sh("echo '{apiVersion: audit.k8s.io/v1, kind: Policy, rules: [{level: None}]}' >policy
        coracle up --name dev --detach --docker-socket=$PWD/api --audit-policy-file policy --audit-log-path /var/log/app/audit")?;
    ensure!(started.contains("/var/log/app/audit is not the host's: its files are in /"), "{started}");

    user.machine.sh("install -d -o 1234 /var/lib/late")?;
    user.sh(concat!(include_str!("../laptop/prelude.sh"), include_str!("mounts.sh")))?;
    user.sh("coracle cluster stop --now dev; coracle cluster rm dev; coracle reset --keep-engine=false --yes").map(drop)
}

#[test]
fn a_command_without_threads_gives_an_error() -> Result<()> {
    let lab = Lab::new()?;
    let user = User::new(&lab, "", "")?;
    let run = |limit: u32, command: &str| {
        // The limit counts all processes of a user, so this one is used by no other test.
        let limited = format!("setpriv --reuid 47001 prlimit --nproc={limit} bin/coracle {command}");
        user.machine.sh(&format!("HOME=/nonexistent timeout 120 {limited} 2>&1 || echo code $?"))
    };
    for limit in 1..=3 {
        let output = run(limit, "cluster ls")?;
        ensure!(output.starts_with("coracle: cannot start a thread") && output.ends_with("code 1\n"), "{output}");
        ensure!(output.lines().count() == 2, "{output}");
    }
    ensure!(run(100, "cluster ls")?.starts_with("NAME"));
    Ok(())
}

#[test]
fn a_users_systemd_runs_the_manuals_unit_and_stops_containers_in_order() -> Result<()> {
    let dir = tempfile::tempdir()?;
    write_layout(&dir.path().join("busybox"), "busybox:1", &busybox_files()?)?;
    let here = env!("CARGO_MANIFEST_DIR");

    let mut script = isolated_command(format!("{here}/tests/host/upstream/isolated.sh"));
    script.args([&format!("{here}/tests/host/rootless/systemd.sh"), coracle_binary()]);
    let status = script.arg(format!("{here}/../../docs/getting-started/rootless.md")).current_dir(&dir).status()?;
    ensure!(status.success(), "the script failed");
    Ok(())
}
