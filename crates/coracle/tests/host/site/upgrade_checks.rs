//! What `coracle upgrade` proves before it stops a node, and before it installs a binary.

use std::path::Path;

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, coracle_binary, modes_to_run, runs_all_modes};

use super::BROKEN_SOURCE;
use crate::cluster::host::{Host, TIMEOUT, with_logs};

const GOOD_FILES: &str = "echo 'max-pods: 50' >config.yaml; echo token,jane,1 >tokens";
const DEAD_WEBHOOK: &str = r#"{"apiVersion": "admissionregistration.k8s.io/v1", "kind": "ValidatingWebhookConfiguration",
    "metadata": {"name": "dead"}, "webhooks": [{"name": "pods.shop.test", "sideEffects": "None",
    "admissionReviewVersions": ["v1"], "clientConfig": {"url": "https://127.0.0.1:1"},
    "rules": [{"apiGroups": [""], "apiVersions": ["v1"], "resources": ["pods"], "operations": ["CREATE"]}]}]}"#;

#[test]
fn an_upgrade_that_fails_leaves_the_release_that_ran() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let lab = Lab::new()?;
    let old = super::upgrade::stripped(dir.path())?;
    let mut hosts = [Host::with_binary(&lab, "one", &old)?];
    let result = scenario(&mut hosts[0], &old);
    with_logs(result, &hosts)
}

fn scenario(host: &mut Host, old: &Path) -> Result<()> {
    let compile = format!("cc {BROKEN_SOURCE} -DREAL='\"{}\"'", coracle_binary());
    host.sh(&format!("{GOOD_FILES}; {compile} -DSTRICT -o strict; {compile} -DLEAVES='\"sh hold\"' -o leaves"))?;
    host.sh(&format!("{compile} -o broken"))?;
    host.start("up --config config.yaml --token-auth-file tokens --kubernetes-version 1.36", "Ready after")?;
    nothing_is_stopped_without_proof(host)?;

    host.sh("cp bin/coracle good; echo >>good")?;
    a_trial_waits_for_new_problems_only(host)?;
    host.sh(include_str!("upgrade_offered.sh"))?;
    host.sh("mount -t tmpfs -o size=4k tmpfs data/backups")?;
    host.fails("coracle upgrade --kubernetes-version 1.37 --dry-run", "the backup would fail")?;
    host.sh("! coracle upgrade --kubernetes-version 1.37 && coracle upgrade --rollback | grep -e --ignore-failed")?;
    host.sh("umount data/backups; rm data/node/upgrade/intent.json")?;
    host.sh("! coracle upgrade missing && coracle upgrade --rollback | grep -e --ignore-failed")?;
    a_binary_that_does_not_start_is_taken_back(host)?;
    if runs_all_modes() {
        a_lock_that_outlives_the_trial_is_waited_for(host)?;
    }
    a_binary_that_starts_no_container_is_not_installed(host)?;

    host.sh("coracle upgrade --rollback; cmp good bin/coracle; cmp good /proc/$(cat data/lock)/exe")?;

    // The preflight's pod must not wait for the rules of a policy.
    host.sh("printf 'apiVersion: networking.k8s.io/v1\nkind: NetworkPolicy\nmetadata: {name: deny}\nspec: {}' |
        kubectl -n kube-system create -f -; coracle upgrade leaves --dry-run")?;
    host.sh("coracle upgrade --rollback --ignore-failed --dry-run | grep 'roll back to'")?;
    host.sh(&format!("coracle upgrade --rollback --ignore-failed; cmp {} bin/coracle", old.display()))?;
    host.prints("coracle images --data-dir data -q; ls /var/lib/kubelet/pods", "")
}

fn nothing_is_stopped_without_proof(host: &mut Host) -> Result<()> {
    for (damage, message) in modes_to_run([
        ("echo 'max-pod: 60' >config.yaml", "its present binary would not start again"),
        ("echo token >tokens", "must have at least token, user and uid"),
        ("true", "would not start there: this build is broken"),
    ]) {
        host.fails(&format!("{GOOD_FILES}; {damage}; coracle upgrade strict --dry-run"), message)?;
        host.fails("coracle upgrade strict", message)?;
    }

    host.sh(GOOD_FILES)?;
    let unsigned = r#"echo '"confirm"' | kubectl create --raw /api/v1/nodes/one/proxy/upgrade -f -"#;
    host.sh(&format!("{unsigned} | grep 'only a cluster administrator'"))?;

    host.sh(r#"echo '{"apiVersion": "v1", "kind": "Node", "metadata": {"name": "down"}}' | kubectl create -f -"#)?;
    host.fails("coracle upgrade leaves --dry-run", "node down is not Ready")?;
    host.sh("coracle upgrade leaves --dry-run --exclude-nodes down; kubectl delete node down")?;

    ensure!(host.process()?.log().matches("Ready after").count() == 1, "the node has restarted");
    host.prints("ls data/node/upgrade", "intent.json")
}

/// Upgrades to `good`.
fn a_trial_waits_for_new_problems_only(host: &mut Host) -> Result<()> {
    let _rival = host.machine.spawn("httpd", host.machine.command("busybox").args(["httpd", "-f", "-p", "80"]))?;
    host.prints("ss -Hltn sport 80 | wc -l", "1")?;
    host.sh("kubectl create ingress web --rule 'web.test/*=web:80'")?;
    host.prints("(! coracle status) | grep -c IngressPortUnavailable:", "1")?;

    host.sh("mkdir -p data/volumes")?;
    let mut command =
        host.machine.spawn("upgrade", host.machine.command(coracle_binary()).args(["upgrade", "good"]))?;
    host.process()?.wait_for_log("restarting to try", TIMEOUT)?;
    host.sh("mount -t tmpfs -o nr_inodes=1 tmpfs data/volumes")?;
    command.wait_for_log("the absence of DiskFailing: the disk takes no write", TIMEOUT)?;
    host.sh(&format!("echo '{DEAD_WEBHOOK}' | kubectl create -f -"))?;
    command.wait_for_log("the admission of a pod: ", TIMEOUT)?;

    host.sh("mount -o remount,nr_inodes=100 data/volumes; kubectl delete validatingwebhookconfiguration dead")?;
    ensure!(command.wait(TIMEOUT)?.success(), "the upgrade has failed:\n{}", command.log());
    host.sh("kubectl delete ingress web").map(drop)
}

fn a_binary_that_does_not_start_is_taken_back(host: &Host) -> Result<()> {
    host.fails("coracle upgrade broken", "the new binary ended (exit status: 1): this build is broken")?;
    host.sh("cmp good bin/coracle; cmp good /proc/$(cat data/lock)/exe")?;
    host.prints("kubectl get --raw /readyz", "ok")
}

fn a_lock_that_outlives_the_trial_is_waited_for(host: &mut Host) -> Result<()> {
    host.sh("mkfifo release; echo 'exec 9<data/lock; flock 9; cat release >/dev/null 2>&1 &' >hold")?;
    let mut command =
        host.machine.spawn("upgrade", host.machine.command(coracle_binary()).args(["upgrade", "leaves"]))?;
    host.process()?.wait_for_log("waiting for the lock", TIMEOUT)?;

    host.sh("echo >release")?;
    command.wait_for_log("it went back", TIMEOUT)?;
    command.wait(TIMEOUT).map(drop)
}

/// One misspelled mount option stands for any regression of the runtime.
fn a_binary_that_starts_no_container_is_not_installed(host: &Host) -> Result<()> {
    host.sh("LC_ALL=C sed s/ptmxmode/ptmxmodX/g good >bad; chmod +x bad")?;
    let mut command = host.machine.spawn("upgrade", host.machine.command(coracle_binary()).args(["upgrade", "bad"]))?;
    command.wait_for_log("one: waiting for a new pod", TIMEOUT)?;

    // This ends the trial before its timeout.
    host.sh("kill $(cat data/lock)")?;
    command.wait_for_log("These checks failed: a new pod", TIMEOUT)?;
    ensure!(!command.wait(TIMEOUT)?.success(), "the command has not failed");
    Ok(())
}
