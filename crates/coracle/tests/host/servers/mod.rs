//! A site of servers with systemd, DHCP and a saved firewall, whose administrator follows the guides. A client counts the
//! failed requests meanwhile. Four servers are namespaces, and the fifth is a guest, which has IPVS and cgroup v2.

use std::path::Path;

use anyhow::{Result, ensure};
use coracle_guest::{File, Guest, Options, System};
use coracle_testkit::{busybox_files, coracle_binary, enter_private_host, isolated_command, write_layout};

use crate::machines::packages::previous_binary;

const SCRIPTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/host/servers");

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn a_site_serves_through_reboots_lost_leases_a_backup_and_an_upgrade() -> Result<()> {
    enter_private_host();
    let dir = tempfile::tempdir()?;
    let sh = |script: &str| {
        let mut bash = isolated_command("bash");
        bash.args(["-euc", script, SCRIPTS, coracle_binary()]).arg(previous_binary()?).current_dir(&dir);
        ensure!(bash.status()?.success(), "`{script}` failed");
        Ok(())
    };
    write_layout(&dir.path().join("image"), "1.0", &busybox_files()?)?;
    sh(r#"strip -o new "$1"; strip -o old "$2"; ssh-keygen -q -t ed25519 -N '' -f key"#)?;

    let file = |name: &str, target: &str| File { source: dir.path().join(name), target: target.to_owned() };
    let _guest = Guest::start(&Options {
        system: System::Debian13,
        memory_mib: 1536,
        disk_mib: 4096,
        files: vec![file("new", "/usr/local/bin/coracle"), file("key.pub", "/root/.ssh/authorized_keys")],
        prepare: Some(std::fs::read_to_string(Path::new(SCRIPTS).join("prepare.sh"))?),
        tap: Some("guest"),
        ..Options::default()
    })?;
    sh(r#"SECONDS_MAX=5400 "$0/../upstream/isolated.sh" bash "$0/scenario.sh" 8</proc/self/ns/net"#)
}
