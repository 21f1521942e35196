//! Two control planes on an external etcd of three members, behind nginx and keepalived as the manual configures them.

use anyhow::{Context as _, Result};
use coracle_pki::{Authority, LeafParams};
use coracle_testkit::{Process, etcd_program};
use jiff::{SignedDuration, Timestamp};

use crate::ha::load::Load;
use crate::ha::{CONTROL_PLANE, Site, VIRTUAL_IP, join_commands};

const MANUAL: &str = include_str!("../../../../../docs/guides/high-availability.md");
/// Both control planes and the first worker.
const MEMBERS: usize = 3;

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn survives_the_loss_of_each_machine_behind_nginx_and_keepalived() -> Result<()> {
    Site::run(2, |site| {
        write_files(site)?;
        let mut processes = Vec::new();
        (0..MEMBERS).try_for_each(|index| boot(site, index, &mut processes))?;
        let endpoint = format!("{VIRTUAL_IP}:16443");
        let servers = urls(site, 2379).join(",");
        let etcd = format!(
            "--etcd-servers={servers} --etcd-cafile=etcd-ca.crt --etcd-certfile=etcd.crt --etcd-keyfile=etcd.key"
        );
        let init = format!("init {CONTROL_PLANE} --control-plane-endpoint {endpoint} --upload-certs {etcd}");
        let (control_plane, worker) = join_commands(&site.hosts[0].start(&init, "To add a machine")?)?;
        site.connect_client(&endpoint)?;
        site.hosts[1].start(&format!("{control_plane} {CONTROL_PLANE}"), "Ready after")?;
        for index in 2..4 {
            site.hosts[index].start(&format!("{worker} --foreground"), "Ready after")?;
            site.run_server(index, &site.client)?;
        }
        site.client.sh("kubectl create service clusterip web --tcp 80")?;
        site.wait_until_healthy()?;
        let load = Load::start(&site.client, &endpoint)?;
        let controllers_move = |site: &mut Site, dead| site.wait_for_controllers_without(dead);
        site.kill_each_machine(&load, controllers_move, |site, index| boot(site, index, &mut processes))?;
        site.verify(load)
    })
}

fn urls(site: &Site, port: u16) -> Vec<String> {
    site.hosts[..MEMBERS].iter().map(|host| format!("https://{}:{port}", host.machine.address())).collect()
}

/// Returns the manual's code block that begins with a comment naming `path`.
fn from_manual(path: &str) -> Result<&'static str> {
    let block = MANUAL.split("```").find_map(|block| block.split_once(&format!("\n# {path}\n")));
    Ok(block.with_context(|| format!("the manual has no {path}"))?.1)
}

fn write_files(site: &Site) -> Result<()> {
    let now = Timestamp::now();
    let valid_for = SignedDuration::from_hours(24);
    let (authority, ca) = Authority::create("etcd", now, valid_for)?;
    for host in &site.hosts[..MEMBERS] {
        let common_name = host.machine.name();
        let alt_names = &[host.machine.address().to_string()];
        let leaf = LeafParams { common_name, organizations: &[], alt_names, client: true, server: true, valid_for };
        let issued = authority.issue(&leaf, now)?;
        for (name, text) in [
            ("etcd-ca.crt", ca.cert_pem.as_str()),
            ("etcd.crt", &issued.cert_pem),
            ("etcd.key", &issued.key_pem),
            ("nginx.conf", from_manual("/etc/nginx/nginx.conf")?),
            ("keepalived.conf", from_manual("/etc/keepalived/keepalived.conf")?),
        ] {
            std::fs::write(host.machine.dir().join(name), text)?;
        }
    }
    Ok(())
}

/// Starts the programs that a machine runs beside Coracle.
fn boot(site: &Site, index: usize, processes: &mut Vec<Process>) -> Result<()> {
    let machine = &site.hosts[index].machine;
    if index < MEMBERS {
        let peers = urls(site, 2380);
        let client = &urls(site, 2379)[index];
        let cluster: Vec<String> = peers.iter().enumerate().map(|(index, url)| format!("e{index}={url}")).collect();
        let mut etcd = machine.command(etcd_program("etcd"));
        etcd.args(["--name", &format!("e{index}"), "--initial-cluster", &cluster.join(",")]);
        etcd.args(["--listen-client-urls", client, "--advertise-client-urls", client]);
        etcd.args(["--listen-peer-urls", &peers[index], "--initial-advertise-peer-urls", &peers[index]]);
        for flag in ["cert-file=etcd.crt", "key-file=etcd.key", "trusted-ca-file=etcd-ca.crt", "client-cert-auth"] {
            etcd.args([format!("--{flag}"), format!("--peer-{flag}")]);
        }
        processes.push(machine.spawn("etcd", &mut etcd)?);
    }
    if index < site.control_planes {
        machine
            .sh("mkdir -p /var/log/nginx /var/lib/nginx; /usr/sbin/nginx -c ~/nginx.conf </dev/null >nginx.log 2>&1")?;
        let mut keepalived = machine.command("/usr/sbin/keepalived");
        keepalived.args(["--dont-fork", "--log-console", "--use-file"]).arg(machine.dir().join("keepalived.conf"));
        processes.push(machine.spawn("keepalived", &mut keepalived)?);
    }
    Ok(())
}
