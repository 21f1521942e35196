//! A restore names what it does not give back, and does not exit with 0.

use anyhow::{Result, ensure};
use coracle_testkit::Lab;

use super::one_machine::create_pod;
use crate::cluster::host::{self, Host, IMAGE};

const READY: &str = "Ready after";

#[test]
fn what_is_not_given_back_is_named_and_fails() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "one")?];
    let result = scenario(&mut hosts[0]);
    host::with_logs(result, &hosts)
}

fn scenario(host: &mut Host) -> Result<()> {
    host.start("up", READY)?;
    host.load_image()?;
    create_pod(host, "db", "one")?;
    host.sh(&format!("kubectl create job once --image {IMAGE} -- sh -c true"))?;
    host.prints("kubectl wait --for=condition=Complete job/once -o name", "job.batch/once")?;
    host.prints("coracle kubectl exec db -- sh -c 'echo kept >/data/file'", "")?;
    host.sh(r#"python3 -c 'import os, sys; os.setxattr(sys.argv[1], "trusted.note", b"a")' data/volumes/*/file
        coracle volume create --data-dir data notes; echo kept >data/engine/volumes/notes/_data/file
        coracle backup --data-dir data --volumes all"#)?;
    restore(host, "--namespace default", 0, "created 0 objects")?;

    host.sh("kubectl delete job once")?;
    restore(host, "--namespace default", 3, "Job once is left out")?;

    host.sh("rm -r data/volumes/* data/engine/volumes/notes/_data")?;
    restore(host, "--volumes", 0, "delete its pods that are running")?;
    host.prints("cat data/engine/volumes/notes/_data/file", "kept")?;

    host.sh("kubectl delete pod/db pvc/db")?;
    restore(host, "--volumes", 3, "PVC default/db does not exist")?;

    // This file system has no extended attributes, and reports no size.
    host.stop()?;
    host.sh("coracle reset --keep-engine=false --yes --data-dir data; mkdir -p data/volumes; mount -t ramfs disk data/volumes")?;
    host.fails("coracle up --from all --data-dir data", "pass --skip-refused-xattrs")?;
    let output = host.start("up --from all --skip-refused-xattrs", READY)?;
    ensure!(output.contains("trusted.note"), "{output}");
    host.prints("cat data/volumes/*/file", "kept")
}

fn restore(host: &Host, flags: &str, code: u8, text: &str) -> Result<()> {
    let output =
        host.sh(&format!("coracle restore all --data-dir data {flags} 2>&1 && echo exit 0 || echo exit $?"))?;
    ensure!(output.contains(text) && output.ends_with(&format!("exit {code}")), "{output}");
    Ok(())
}
