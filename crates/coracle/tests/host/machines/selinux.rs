//! The machine with SELinux enforcing, Btrfs and swap.
//!
//! It starts from the previous release's plain binary and takes `coracle upgrade`. After it has gone back, it moves to
//! the RPM.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use coracle_guest::Options;

use super::machine::Machine;
use super::server::Server;
use super::{Step, packages};
use crate::guest::selinux::rules_of_the_guide;

/// On Debian, the RPM database does not list the shell, and the policy rejects the context that rpm's plugin gives to scripts.
const RPM: &str = "sudo rpm --nodeps --noplugins";

#[test]
#[ignore = "slow: emulates a whole machine"]
fn a_binary_goes_up_and_back_and_becomes_an_rpm() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let new = packages::under_test(dir.path())?;
    let downloads = [
        (packages::previous_binary()?, "previous"),
        (packages::find(&new, "-linux-amd64.tar.gz")?, "new.tar.gz"),
        (packages::find(&new, ".x86_64.rpm")?, "new.rpm"),
    ];
    // The guide's commands, before the boot: the guest would take minutes to compile the policy.
    let prepare = format!(
        "cd /srv
        printf %s '{}' >coracle.cil
        semodule --noreload -i coracle.cil
        setsebool -N -P container_use_host_all_caps on
        tar -xzf new.tar.gz --strip-components=1",
        rules_of_the_guide()
    );
    let options = Options { selinux: true, btrfs: true, prepare: Some(prepare), ..Options::default() };
    let machine = Machine::boot(dir, &downloads, options)?;
    let steps: [Step; 15] = [
        ("turn swap on", turn_swap_on),
        ("install the previous release", install),
        ("deploy", Server::deploy),
        ("upgrade", upgrade),
        ("check that the labels stay on", check_the_labels),
        ("the tutorial without root", Server::follow_the_tutorial_without_root),
        ("reboot", Server::reboot),
        ("check the machine", check_the_machine),
        ("update the application", Server::update_the_application),
        ("check the containers", check_the_containers),
        ("go back", go_back),
        ("move to the RPM", move_to_the_rpm),
        ("upgrade the RPM", upgrade_the_rpm),
        ("check the machine", check_the_machine),
        ("uninstall", |server| server.uninstall(&format!("{RPM} --erase coracle"))),
    ];
    super::run(Server::new(machine), &steps)
}

fn turn_swap_on(server: &mut Server) -> Result<()> {
    server.machine.root(
        "btrfs filesystem mkswapfile --size 256m /swap
        chcon -t swapfile_t /swap
        echo '/swap none swap defaults 0 0' >>/etc/fstab
        swapon --all",
    )?;
    server.take_inventory()
}

fn install(server: &mut Server) -> Result<()> {
    server.machine.admin("sudo install /srv/previous /usr/local/bin/coracle; sudo coracle service install")?;
    check_the_machine(server)
}

fn check_the_machine(server: &mut Server) -> Result<()> {
    let script = "getenforce; stat -fc %T /var/lib/coracle; swapon --noheadings --show=NAME
        ps -o label= -p $(systemctl show -P MainPID coracle) | cut -d: -f3; id -Z | cut -d: -f3";
    server.machine.expect(script, "Enforcing\nbtrfs\n/swap\ninitrc_t\nunconfined_t")
}

fn upgrade(server: &mut Server) -> Result<()> {
    // The default timeout is too short for an emulated machine.
    server.machine.admin("cd /srv; sudo ./coracle upgrade ./coracle --timeout 15m")?;
    server.check_runs("/srv/coracle")
}

fn check_the_labels(server: &mut Server) -> Result<()> {
    let report = server.machine.admin("sudo coracle doctor")?;
    ensure!(report.contains("SELinux confines containers"), "{report}");
    check_the_containers(server)
}

/// Each pod has a level of its own, and none may swap.
fn check_the_containers(server: &mut Server) -> Result<()> {
    let labels = server.for_each_container("ps -o label:80= -p $pid")?;
    ensure!(labels.iter().all(|label| label.starts_with("system_u:system_r:container_t:s0:c")), "{labels:?}");
    ensure!(BTreeSet::from_iter(&labels).len() == labels.len(), "{labels:?}");

    let limits = server.for_each_container("cat /sys/fs/cgroup$(cut -d: -f3 /proc/$pid/cgroup)/memory.swap.max")?;
    ensure!(limits.iter().all(|limit| limit == "0"), "{limits:?}");
    Ok(())
}

/// The previous release adopts the pods that have labels, and its own pod can use a volume that has one.
fn go_back(server: &mut Server) -> Result<()> {
    server.machine.admin("sudo coracle upgrade --rollback --timeout 15m")?;
    server.check_runs("/srv/previous")?;

    server.machine.admin("coracle kubectl delete pod db-0")?;
    server.check_new_containers()
}

fn move_to_the_rpm(server: &mut Server) -> Result<()> {
    let script = format!("{RPM} --install /srv/new.rpm; sudo rm /usr/local/bin/coracle; sudo coracle service install");
    server.machine.admin(&script)?;
    server.check_runs("/srv/coracle")?;

    server.machine.admin("coracle kubectl delete pod db-0")?;
    server.check_new_containers()?;
    check_the_containers(server)
}

/// The package replaces itself, which runs the scripts of an upgrade.
fn upgrade_the_rpm(server: &mut Server) -> Result<()> {
    let pid = "systemctl show -P MainPID coracle";
    let before = server.machine.admin(pid)?;
    server.machine.admin(&format!("{RPM} --reinstall /srv/new.rpm"))?;
    ensure!(server.machine.admin(pid)? != before, "the service was not restarted");
    server.check_runs("/srv/coracle")
}
