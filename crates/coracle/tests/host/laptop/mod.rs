//! A day of development and a CI job: named clusters, `cluster run`, `--apply`, the registry, and a container as the host.

#[path = "../../../../../xtask/src/dist/image.rs"]
mod image;

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::{Lab, busybox_files, coracle_binary, isolated_command, write_layout};

use crate::rootless::User;

const PRELUDE: &str = include_str!("prelude.sh");
const TIMEOUT: Duration = Duration::from_secs(900);

/// Returns a machine with the user ada, the layout `busybox`, and the directory `work` that both she and root can use.
fn laptop(lab: &Lab) -> Result<User> {
    let user = User::new(lab, "ada:200000:65536", ":/usr/bin:/bin")?;
    write_layout(&user.machine.dir().join("busybox"), "busybox:1", &busybox_files()?)?;
    user.machine.sh("chmod -R a+rX busybox; install -d -o 1234 work")?;
    Ok(user)
}

/// `runner` is `./as-ada`, or `env` for root. The output goes to a file, because a failed script may leave processes.
fn run(user: &User, runner: &str, script: &str) -> Result<()> {
    let dir = user.machine.dir().display();
    let script = format!("cd '{dir}/work'; PATH='{dir}/bin':$PATH\n{PRELUDE}\n{script}");
    let mut bash = user.machine.spawn("script", user.machine.command(runner).args(["bash", "-Eeuc", &script]))?;
    ensure!(bash.wait(TIMEOUT).with_context(|| bash.log_tail())?.success(), "{}", bash.log_tail());
    Ok(())
}

#[test]
fn named_clusters_of_root_stay_apart() -> Result<()> {
    run(&laptop(&Lab::new()?)?, "env", include_str!("named.sh"))
}

#[test]
fn commands_that_keep_volumes_stop_containers_gracefully() -> Result<()> {
    run(&laptop(&Lab::new()?)?, "env", include_str!("stop.sh"))
}

#[test]
fn status_and_why_report_the_true_health() -> Result<()> {
    run(&laptop(&Lab::new()?)?, "env", include_str!("health.sh"))
}

#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn each_outage_is_named_until_it_is_repaired() -> Result<()> {
    run(&laptop(&Lab::new()?)?, "env", include_str!("outages.sh"))
}

#[test]
fn a_removal_names_the_next_context_and_spares_the_files_of_another_user() -> Result<()> {
    run(&laptop(&Lab::new()?)?, "env", include_str!("shared_kubeconfig.sh"))
}

#[test]
fn a_release_installs_by_its_script_and_its_action() -> Result<()> {
    let path = std::env::var_os("PATH").unwrap_or_default();
    let node =
        std::env::split_paths(&path).map(|dir| dir.join("node")).find(|file| file.exists()).context("Node.js")?;
    let variables = format!("NODE='{}' PACKAGING='{}/../../packaging'", node.display(), env!("CARGO_MANIFEST_DIR"));
    run(&laptop(&Lab::new()?)?, "env", &format!("{variables}\n{}", include_str!("release.sh")))
}

/// The gate names the directory. Without it, the test packages the binary under test.
#[test]
#[ignore = "slow: scripts/test-slow runs it"]
fn the_packages_have_one_binary_that_runs_the_demo() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    let packages = std::env::var_os("CORACLE_TEST_PACKAGES");
    let dir = packages.clone().map_or_else(|| user.machine.dir().join("packages"), Into::into);
    if packages.is_none() {
        let mut cargo = isolated_command(env!("CARGO"));
        cargo.args(["xtask", "dist", "--binary", coracle_binary(), "--out"]).arg(&dir);
        ensure!(cargo.status()?.success(), "failed to build the packages: run scripts/setup --slow");
    }
    run(&user, "env", &format!("PACKAGES='{}'\n{}", dir.display(), include_str!("packages.sh")))
}

#[test]
fn a_private_cluster_leaves_nothing() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    run(&user, "./as-ada", include_str!("run.sh"))?;
    user.has_left_nothing()
}

#[test]
fn an_ordinary_user_pushes_rebuilds_and_reaches_what_runs() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    run(&user, "./as-ada", include_str!("inner_loop.sh"))?;
    let others = "says 200 curl -s -w '%{http_code}' localhost:5001/v2/
        says DENIED setpriv --reuid 1235 curl -s localhost:5001/v2/
        echo 'FROM scratch' >Dockerfile; echo 'COPY Dockerfile /' >>Dockerfile
        says 'build without sudo' env SUDO_UID=1234 coracle build -t app:1 --data-dir ../data .
        coracle reset --keep-engine=false --yes --data-dir ../data";
    run(&user, "env", others)?;
    user.sh("coracle cluster stop --now dev; coracle cluster rm dev; coracle reset --keep-engine=false --yes")?;
    user.has_left_nothing()
}

#[test]
fn all_clusters_of_a_user_share_one_engine() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    run(&user, "./as-ada", include_str!("one_engine.sh"))?;
    user.has_left_nothing()
}

#[test]
fn a_named_cluster_is_known_to_prune_doctor_and_its_next_start() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    user.sh("coracle load -i ../busybox; coracle run -d --name cache --restart always busybox:1 sleep 999")?;
    user.reboot()?;
    run(&user, "./as-ada", include_str!("one_store.sh"))?;
    user.has_left_nothing()
}

#[test]
#[ignore = "slow: CI runs this script as an ordinary user"]
fn root_publishes_the_ports_of_several_clusters() -> Result<()> {
    run(&laptop(&Lab::new()?)?, "env", include_str!("publish.sh"))
}

#[test]
fn an_ordinary_user_publishes_the_ports_of_several_clusters() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    run(&user, "./as-ada", include_str!("publish.sh"))?;
    user.has_left_nothing()
}

#[test]
fn the_image_runs_the_demo_in_a_container() -> Result<()> {
    let user = laptop(&Lab::new()?)?;
    let architecture = if cfg!(target_arch = "aarch64") { "arm64" } else { "amd64" };
    let binary = crate::site::upgrade::stripped(user.machine.dir())?;
    image::write(&binary, "test", architecture, &[], user.machine.dir())?;
    run(&user, "env", include_str!("container.sh"))
}
