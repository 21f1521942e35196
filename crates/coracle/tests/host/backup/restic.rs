//! The guide's nightly timer with the real restic, and restores from its stream.

use std::path::Path;

use anyhow::{Context as _, Result, ensure};
use coracle_testkit::Lab;

use super::one_machine::create_pod;
use crate::cluster::host::{self, Host, TIMEOUT};

const GUIDE: &str = include_str!("../../../../../docs/guides/backup.md");
const DIGESTS: &str = "cd data/volumes/pvc-*; cksum *";

#[test]
fn a_second_night_costs_what_has_changed_and_an_incomplete_one_is_kept_and_reported() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "one")?, Host::new(&lab, "new")?];
    let result = scenario(&mut hosts);
    host::with_logs(result, &hosts)
}

fn scenario([one, new]: &mut [Host; 2]) -> Result<()> {
    one.start("up", "Ready after")?;
    one.load_image()?;
    create_pod(one, "app", "one")?;
    one.prints("coracle kubectl exec app -- true", "")?;
    one.sh(
        "cd data/volumes/pvc-*; head -c 60MB /dev/urandom | split -b 600kB; truncate -s 3M holes; echo end >>holes",
    )?;
    install_the_guides_files(one)?;

    let night = |change: &str| {
        let script = format!("(cd data/volumes/pvc-*; {change}); sh -e night >&2; du -sb restic | cut -f1");
        anyhow::Ok(one.sh(&script)?.parse::<u64>()?)
    };
    let first = night("true")?;
    let second = night("echo new >a-first-file; echo longer >>xaa")?;
    // restic's chunks differ for each repository, and have up to 8 MiB.
    ensure!(second < first + first / 3, "the repository has grown from {first} to {second} bytes");

    let digests = one.sh(DIGESTS)?;
    one.sh(&format!(". ./env; {}", guides_line("| coracle backup --verify -")?.replace('|', "| tee stream |")))?;

    let snapshots = one.sh("ls restic/snapshots")?;
    one.fails("mv data/volumes/pvc-* .; sh -e night", "the backup is incomplete")?;
    ensure!(one.sh("ls restic/snapshots")?.lines().count() == snapshots.lines().count() + 1);
    one.sh(". ./env; restic forget latest")?;
    ensure!(one.sh("ls restic/snapshots")? == snapshots);

    one.sh("coracle backup - --file >objects; stat -c %a objects | grep -x 600")?;
    bad_streams_change_nothing(one)?;
    one.sh("coracle restore <(cat stream) --volumes")?;
    ensure!(one.sh(DIGESTS)? == digests);

    let up = guides_line("| coracle up --from -")?;
    let script = format!(". {}/env; {up} --node-name one --data-dir data --resolv-conf=", one.machine.dir().display());
    let mut process = new.machine.spawn("coracle", new.machine.command("sh").args(["-c", &script]))?;
    process.wait_for_log("Ready after", TIMEOUT)?;
    ensure!(new.sh(DIGESTS)? == digests);
    new.prints("coracle kubectl exec app -- cat /data/a-first-file", "new")
}

/// Writes the files into the machine's directory, with the scripts `env` and `night`, which runs the service's commands.
fn install_the_guides_files(host: &Host) -> Result<()> {
    let restic = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../target/restic/usr/bin/restic");
    let restic = restic.canonicalize().context("target/restic: run scripts/setup")?;
    let home = host.machine.dir().display().to_string();
    for block in GUIDE.split("```ini\n# ").skip(1) {
        let (path, text) = block.split("```").next().and_then(|it| it.split_once('\n')).context("an empty block")?;
        let text = text.replace("/etc/coracle", &home).replace("/mnt/backups", &home);
        let text = text.replace("/var/cache", &format!("{home}/cache"));
        let text = text.replace("ExecStart=restic", &format!("ExecStart={}", restic.display()));
        std::fs::write(host.machine.dir().join(Path::new(path).file_name().context("no name")?), text)?;
    }

    host.sh(&format!(
        "ln -s {} bin/; echo passphrase >restic.key
         systemd-analyze verify --recursive-errors=no ./coracle-backup.timer ./coracle-backup.service
         echo 'set -a; PATH={home}/bin:$PATH' >env; sed -n 's/^EnvironmentFile=/. /p' coracle-backup.service >>env
         sed -n 's/^ExecStart=//p' coracle-backup.service | cat env - >night
         . ./env; restic init",
        restic.display()
    ))
    .map(drop)
}

fn guides_line(end: &str) -> Result<&'static str> {
    GUIDE.lines().find(|line| line.ends_with(end)).with_context(|| format!("the guide has no line with {end}"))
}

fn bad_streams_change_nothing(host: &Host) -> Result<()> {
    for (script, message) in [
        ("head -c -1 stream | coracle restore - --volumes", "it is truncated"),
        ("head -c 1M stream | coracle restore - --replace", "it is truncated"),
        ("head -c 1M stream | coracle up --from - --data-dir cut", "it is truncated"),
        ("head -c 1M stream | coracle up --from - --name cut --detach", "it is truncated"),
        (
            "mkdir small; mount -t tmpfs -o size=2m tmpfs small; TMPDIR=small coracle restore - --volumes <stream",
            "TMPDIR",
        ),
        ("script -qec 'coracle backup -' /dev/null", "is a terminal"),
        ("script -qec 'coracle backup --verify -' /dev/null", "is a terminal"),
        ("coracle backup - >/dev/full", "No space left"),
        ("coracle backup - --backup-key-file restic.env", "omit --backup-key-file"),
    ] {
        host.fails(script, message)?;
    }
    host.prints("test ! -e cut; ls data/volumes", "")
}
