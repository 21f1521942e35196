//! The machine with AppArmor 4, which gets both releases as Debian packages.

use anyhow::{Result, ensure};
use coracle_guest::Options;

use super::machine::Machine;
use super::server::Server;
use super::{Step, packages};

const APT: &str = "sudo DEBIAN_FRONTEND=noninteractive apt --yes";
/// Unpacks the binaries, to compare the installed one with.
const UNPACK: &str =
    "for name in previous new; do dpkg-deb --fsys-tarfile /srv/$name.deb | tar -xO ./usr/bin/coracle >/srv/$name; done";

#[test]
#[ignore = "slow: emulates a whole machine"]
fn debian_packages_go_up_and_back() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let new = packages::find(&packages::under_test(dir.path())?, "_amd64.deb")?;
    let downloads = [(packages::previous_deb()?, "previous.deb"), (new, "new.deb")];
    let machine = Machine::boot(dir, &downloads, Options { prepare: Some(UNPACK.to_owned()), ..Options::default() })?;
    let steps: [Step; 11] = [
        ("check the machine", check_the_machine),
        ("install the previous release", install),
        ("deploy", Server::deploy),
        ("upgrade", upgrade),
        ("the tutorial without root", Server::follow_the_tutorial_without_root),
        ("reboot", Server::reboot),
        ("check the profiles", check_the_profiles),
        ("update the application", Server::update_the_application),
        ("go back", go_back),
        ("upgrade again", upgrade),
        ("uninstall", |server| server.uninstall(&format!("{APT} remove coracle"))),
    ];
    super::run(Server::new(machine), &steps)
}

fn check_the_machine(server: &mut Server) -> Result<()> {
    let script = "cat /sys/module/apparmor/parameters/enabled; apparmor_parser --version | grep -o 'version [0-9]*'";
    server.machine.expect(script, "Y\nversion 4")?;
    server.take_inventory()
}

fn install(server: &mut Server) -> Result<()> {
    server.machine.admin(&format!("{APT} install /srv/previous.deb; sudo coracle service install")).map(drop)
}

fn upgrade(server: &mut Server) -> Result<()> {
    server.machine.admin(&format!("{APT} install /srv/new.deb"))?;
    server.check_runs("/srv/new")?;
    check_the_profiles(server)
}

fn go_back(server: &mut Server) -> Result<()> {
    server.machine.admin(&format!("{APT} install --allow-downgrades /srv/previous.deb"))?;
    server.check_runs("/srv/previous")?;
    check_the_profiles(server)
}

fn check_the_profiles(server: &mut Server) -> Result<()> {
    let service = "cat /proc/$(systemctl show -P MainPID coracle)/attr/apparmor/current";
    server.machine.expect(service, "usr.bin.coracle (unconfined)")?;
    let profiles = server.for_each_container("cat /proc/$pid/attr/apparmor/current")?;
    ensure!(profiles.iter().all(|profile| profile == "coracle-default (enforce)"), "{profiles:?}");
    Ok(())
}
