//! `coracle upgrade` on three machines under traffic.

use std::path::{Path, PathBuf};

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, coracle_binary, isolated_command};

use super::shop::{self, Traffic};
use super::{BROKEN_SOURCE, machines, restart, start_cluster};
use crate::cluster::host::{Host, TIMEOUT, join_arguments, with_logs};
use crate::machines::packages::previous_binary;

#[test]
#[ignore = "slow: CI upgrades one machine in `upgrade_checks`, and two in `full`"]
fn the_site_serves_through_failed_upgrades_a_good_one_and_its_rollback() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let old = stripped(dir.path())?;
    let lab = Lab::new()?;
    let mut hosts = machines(&lab, dir.path(), &old)?;
    let result = scenario(&mut hosts, &old);
    with_logs(result, &hosts)
}

#[test]
#[ignore = "slow: CI takes an upgrade back in the foreground"]
fn a_cluster_in_the_background_comes_back_and_encrypts_its_backup() -> Result<()> {
    let lab = Lab::new()?;
    let host = Host::new(&lab, "laptop")?;
    host.sh(&format!(
        "cc {BROKEN_SOURCE} -DREAL='\"{}\"' -o broken; echo a-long-enough-passphrase >key",
        coracle_binary()
    ))?;
    host.sh("coracle up --name site-$RANDOM --detach --resolv-conf= --backup-key-file key")?;

    host.fails("coracle upgrade broken", "this build is broken")?;
    let verify = "coracle backup --verify /var/lib/coracle-clusters/*/data/backups/coracle-upgrade-1.backup";
    host.fails(verify, "encrypted")?;
    host.sh(&format!("{verify} --backup-key-file key")).map(drop)
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn three_control_planes_with_stacked_etcd_go_up_from_the_latest_release_and_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let [old, new] = ["old", "new"].map(|name| dir.path().join(name));
    std::fs::copy(previous_binary()?, &old)?;
    std::fs::copy(coracle_binary(), &new)?;
    let lab = Lab::new()?;
    let mut hosts = machines(&lab, dir.path(), &old)?;

    let mut run = || {
        let flags = format!("--foreground {}", crate::ha::stacked::etcd_flag());
        let output = hosts[0].start(&format!("init --stacked-etcd --upload-certs {flags}"), "To add a machine")?;
        for host in &mut hosts[1..] {
            host.start(&format!("{} {flags}", join_arguments(&output)?), "Ready after")?;
        }

        hosts[0].sh(&format!("ln -s {} new", new.display()))?;
        let etcd = hosts[2].sh("pgrep -P $(cat data/lock) -x etcd")?;
        hosts[2].sh(&format!("kill -STOP {etcd}"))?;
        hosts[0].fails("coracle upgrade new --dry-run", "etcd member west")?;
        hosts[2].sh(&format!("kill -CONT {etcd}"))?;
        hosts[0].prints("coracle status >/dev/null", "")?;

        hosts[0].sh("coracle upgrade new")?;
        hosts[0].prints("coracle status >/dev/null", "")?;
        assert_runs(&mut hosts, [new.as_path(); 3])?;

        hosts[0].sh("coracle upgrade --rollback")?;
        hosts[0].prints("coracle status >/dev/null", "")?;
        assert_runs(&mut hosts, [old.as_path(); 3])
    };
    let result = run();
    with_logs(result, &hosts)
}

/// Returns a smaller copy of this build.
pub fn stripped(dir: &Path) -> Result<PathBuf> {
    let path = dir.join("old");
    ensure!(
        isolated_command("strip").args([coracle_binary(), "-o"]).arg(&path).status()?.success(),
        "strip has failed"
    );
    Ok(path)
}

fn scenario(hosts: &mut [Host; 3], old: &Path) -> Result<()> {
    start_cluster(hosts, "")?;
    shop::deploy(hosts)?;
    let compile = format!("cc {BROKEN_SOURCE} -DREAL='\"{}\"'", coracle_binary());
    hosts[0].sh(&format!("{compile} -o broken; {compile} -DHANGS -o hangs; cp {} new; echo >>new", old.display()))?;
    let new = &hosts[0].machine.dir().join("new");
    let traffic = Traffic::start(hosts, 2.0)?;

    bad_input_changes_nothing(hosts)?;
    a_binary_that_does_not_start_is_taken_back(hosts)?;
    assert_runs(hosts, [old, old, old])?;

    restart(&mut hosts[2], "--manual-upgrades")?;
    an_interrupted_upgrade_is_resumed(&hosts[0], &hosts[1])?;
    assert_runs(hosts, [new, new, old])?;

    hosts[0].sh("coracle upgrade --rollback >out; grep trying out | cut -d: -f1 | xargs | grep -x 'east main'")?;
    assert_runs(hosts, [old, old, old])?;
    hosts[0].sh("coracle upgrade --rollback | grep 'nothing to do'")?;
    traffic.finish(hosts)
}

fn bad_input_changes_nothing([main, east, _]: &[Host; 3]) -> Result<()> {
    main.sh(
        r"cp broken arm; printf '\267' | dd of=arm bs=1 seek=18 conv=notrunc; head -c 9999 new >cut; chmod +x cut",
    )?;
    for (arguments, message) in [
        ("objects.yaml", "not a Linux binary"),
        ("/bin/true", "it is not Coracle"),
        ("cut", "it does not run"),
        ("broken hangs", "one for each architecture"),
        ("broken --exclude-nodes north", "there is no node north"),
    ] {
        main.fails(&format!("coracle upgrade {arguments}"), message)?;
    }
    if cfg!(target_arch = "x86_64") {
        main.fails("coracle upgrade arm", "no file is for amd64")?;
    }
    east.fails("coracle upgrade --rollback --data-dir data", "run this on the control plane")?;

    let unsigned = r#"echo '"confirm"' | kubectl create --raw /api/v1/nodes/east/proxy/upgrade -f -"#;
    main.sh(&format!("{unsigned} | grep 'only a cluster administrator'"))?;
    main.sh("coracle upgrade broken --dry-run | grep -c 'both binaries accept' | grep -x 3")?;
    east.sh("test ! -e data/node/upgrade; mkdir data/node/upgrade; mount -t tmpfs -o noexec tmpfs data/node/upgrade")?;
    main.fails("coracle upgrade broken", "nothing was changed: node east: the binary: it cannot run in")?;
    main.fails("coracle upgrade broken --dry-run", "mounted with noexec")?;
    east.sh("umount data/node/upgrade").map(drop)
}

fn a_binary_that_does_not_start_is_taken_back([main, east, west]: &mut [Host; 3]) -> Result<()> {
    main.fails("coracle upgrade broken", "the new binary ended (exit status: 1): this build is broken")?;
    main.sh("coracle backup --verify data/backups/coracle-upgrade-1.backup")?;
    east.sh("test ! -e data/node/upgrade")?;

    // The node must not need the token with which it has joined.
    main.sh("kubectl -n kube-system delete secrets --field-selector type=bootstrap.kubernetes.io/token")?;
    main.fails("coracle upgrade hangs --exclude-nodes main --timeout 5s", "node east: it went back")?;
    west.sh("test ! -e data/node/upgrade")?;

    // A node that is killed during its trial starts the old binary.
    let mut command = main.machine.spawn(
        "upgrade",
        main.machine.command(coracle_binary()).args(["upgrade", "hangs", "--exclude-nodes=main", "--timeout=20m"]),
    )?;
    let candidates = "pgrep -cf '^[^ ]*/node/upgrade/coracle join' || true";
    east.prints(candidates, "1")?;
    main.fails("coracle upgrade broken --exclude-nodes east", "another `coracle upgrade` is running")?;
    east.process()?.stop("KILL")?;
    east.prints(candidates, "0")?;
    east.start("join --foreground", "Ctrl-C")?;
    command.wait_for_log("the trial was interrupted", TIMEOUT)?;
    ensure!(!command.wait(TIMEOUT)?.success(), "the command has not failed");
    Ok(())
}

fn an_interrupted_upgrade_is_resumed(main: &Host, east: &Host) -> Result<()> {
    shop::apply(main, &include_str!("canary.yaml").replace("HOME", &east.machine.dir().to_string_lossy()))?;
    east.prints(&format!("curl -fsS -m 5 -H 'Host: canary.test' {}/cgi-bin/health", east.machine.address()), "")?;
    main.prints("kubectl get ingress canary -o jsonpath='{.status}' | grep -c 192.0.2", "1")?;

    // The command is killed during the worker's trial, which the canary keeps from being confirmed.
    let mut command = main
        .machine
        .spawn("upgrade", main.machine.command(coracle_binary()).args(["upgrade", "new", "--timeout=10m"]))?;
    command.wait_for_log("Ingress default/canary: HTTP/1.1 500", 3 * TIMEOUT)?;
    drop(command);
    east.sh("test ! -e data/node/upgrade/previous; touch healed")?;

    let output = main.sh("coracle upgrade new 2>&1 || echo exit $?")?;
    for expected in ["up to date", "manual: it runs with --manual-upgrades", "manual step: west", "exit 3"] {
        ensure!(output.contains(expected), "{expected:?} is not in:\n{output}");
    }
    ensure!(!output.contains("backup"), "a resumed upgrade has taken another backup");

    let record = east.sh("cat data/node/upgrade/record.json")?;
    for check in ["the API server", "cluster DNS", "Pod default/east", "Service default/east", "Ingress default/west"] {
        ensure!(record.contains(check), "{check} was not checked: {record}");
    }
    Ok(())
}

/// Compares both the installed file and the process, which must still be the one that the test has started.
fn assert_runs(hosts: &mut [Host; 3], binaries: [&Path; 3]) -> Result<()> {
    for (host, binary) in hosts.iter_mut().zip(binaries) {
        ensure!(host.process()?.is_running(), "the process has ended");
        host.sh(&format!("cmp bin/coracle {}; test bin/coracle -ef /proc/$(cat data/lock)/exe", binary.display()))?;
    }
    Ok(())
}
