//! The container engine with the real binary. Each script runs on a machine of its own, after `prelude.sh`.

use anyhow::{Result, ensure};
use coracle_testkit::{Lab, busybox_files, coracle_binary, write_layout};

/// How much of a failed script's output is shown.
const LOG_LINES_MAX: usize = 40;

fn run(script: &str) -> Result<()> {
    let lab = Lab::new()?;
    let machine = lab.machine("host")?;
    let neighbor = lab.machine("neighbor")?;
    write_layout(&machine.dir().join("layout"), "busybox:latest", &busybox_files()?)?;
    // The neighbor serves a page that names the client's address.
    let serve = r#"mkdir -p www/cgi-bin; printf '#!/bin/sh\necho; echo $REMOTE_ADDR' > www/cgi-bin/client
                   chmod +x www/cgi-bin/client; busybox httpd -p 0.0.0.0:80 -h www > /dev/null 2>&1"#;
    neighbor.sh(serve)?;
    std::fs::write(machine.dir().join("test.sh"), format!("{}{script}", include_str!("prelude.sh")))?;
    let mut command = machine.command("timeout");
    command.args(["600", "bash", "test.sh"]).env("CORACLE", coracle_binary()).env("DATA", machine.data_dir());
    command.env("HOST", machine.address().to_string()).env("NEIGHBOR", neighbor.address().to_string());
    let mut process = machine.spawn("test", &mut command)?;
    let status = process.wait(std::time::Duration::from_secs(660))?;
    let log = process.log();
    let lines: Vec<_> = log.lines().collect();
    ensure!(status.success(), "{status}:\n{}", lines[lines.len().saturating_sub(LOG_LINES_MAX)..].join("\n"));
    Ok(())
}

macro_rules! scripts {
    ($($name:ident: $file:literal,)*) => {$(
        #[test]
        fn $name() -> Result<()> {
            run(include_str!($file))
        }
    )*};
}

scripts! {
    runs_programs_with_dockers_exit_codes: "run.sh",
    starts_stops_and_restarts_containers: "lifecycle.sh",
    isolates_and_limits_containers: "isolation.sh",
    gives_containers_no_writable_file_of_the_host: "host_files.sh",
    applies_or_names_each_protection: "protections.sh",
    publishes_ports_and_shares_networks: "network.sh",
    connects_names_and_isolates_networks: "networks.sh",
    does_not_make_its_host_a_router: "forwarding.sh",
    checks_health_and_restores_containers: "supervision.sh",
    exports_propagates_and_prunes: "system.sh",
    applies_each_kind_of_cdi_edit: "cdi.sh",
    shows_limits_with_lxcfs: "lxcfs.sh",
    mounts_copies_and_commits_files: "files.sh",
    attaches_to_terminals: "terminal.sh",
    leaks_nothing_after_bad_input_and_crashes: "faults.sh",
    accepts_or_names_dockers_other_flags: "flags.sh",
    reports_a_closed_pipe_and_limits_the_log: "output.sh",
    manages_images_without_a_cluster: "images.sh",
    removes_only_what_it_made_and_was_named: "ownership.sh",
    coexists_with_a_cluster_until_reset: "cluster.sh",
}
