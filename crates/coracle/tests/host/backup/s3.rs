//! A cluster on etcd sends its backups to rclone's S3 server.

use std::process::Command;
use std::time::Duration;

use anyhow::{Result, ensure};
use coracle_testkit::{EtcdServer, free_port, try_wait_for};

use crate::no_node::{Running, TestDir};

const TIMEOUT: Duration = Duration::from_secs(180);

#[test]
fn backups_of_etcd_go_to_s3_and_come_back() -> Result<()> {
    let dir = TestDir::new();
    let etcd = EtcdServer::start(&[])?;
    let address = format!("127.0.0.1:{}", free_port()?);
    std::fs::create_dir_all(dir.path("s3/bucket"))?;
    let mut rclone = Command::new(super::tools()?.join("bin/rclone"));
    rclone.args(["serve", "s3", "-q", "--config=/dev/null", "--auth-key=tester,the-right-secret", "--addr", &address]);
    let _server = Running(rclone.arg(dir.path("s3")).spawn()?);
    try_wait_for("the S3 server", TIMEOUT, || std::net::TcpStream::connect(&address).ok())?;
    std::fs::write(
        dir.path("right"),
        "[default]\naws_access_key_id = tester\naws_secret_access_key = the-right-secret\n",
    )?;
    std::fs::write(
        dir.path("wrong"),
        "[default]\naws_access_key_id = tester\naws_secret_access_key = another-secret\n",
    )?;
    let access =
        |file: &str| format!("--s3-endpoint=http://{address} --s3-credentials-file={}", dir.path(file).display());
    let s3 = access("right");
    let data = dir.path("data");
    let start = |data: &str, flags: &str| dir.start_with(&dir.path(data), &flags.split(' ').collect::<Vec<_>>());

    let automatic = "--backup-to=s3://bucket/hourly --backup-interval=1s --backup-keep=1";
    let running = start("data", &format!("--etcd-servers={} {automatic} {s3}", etcd.url()));
    let stored =
        || Vec::from_iter(dir.path("s3/bucket/hourly").read_dir().into_iter().flatten().flatten().map(|it| it.path()));
    let first = try_wait_for("a backup", TIMEOUT, || stored().pop())?;
    dir.kubectl(&["create", "secret", "generic", "kept", "--from-literal=a=b"]);
    try_wait_for("its successor alone", TIMEOUT, || (stored().len() == 1 && !first.exists()).then_some(()))?;
    try_wait_for("the status", TIMEOUT, || dir.coracle("status --data-dir data").1.find("s3://bucket/hourly/"))?;
    dir.succeeds(&format!("backup --data-dir data s3://bucket/small {s3}"));
    dir.fails(&format!("backup --data-dir data s3://bucket/small {s3}"), "it exists");
    dir.fails(&format!("backup --data-dir data s3://bucket/other {}", access("wrong")), "SignatureDoesNotMatch");
    dir.fails(&format!("backup --data-dir data s3://missing/other {s3}"), "NoSuchBucket");
    dir.kubectl(&["delete", "secret", "kept"]);
    dir.succeeds(&format!("restore --data-dir data s3://bucket/small --replace {s3}"));
    let secret = || dir.kubectl(&["get", "secret", "kept", "-o", "jsonpath={.data.a}"]);
    try_wait_for("the Secret", TIMEOUT, || (secret() == "Yg==").then_some(()))?;
    drop(running);

    // This makes an upload of two parts.
    std::fs::create_dir_all(data.join("manifests"))?;
    let mut noise = std::io::Read::take(std::fs::File::open("/dev/urandom")?, 9 << 20);
    std::io::copy(&mut noise, &mut std::fs::File::create(data.join("manifests/noise"))?)?;
    dir.succeeds(&format!("backup --data-dir data s3://bucket/large {s3}"));
    dir.succeeds(&format!("backup --verify s3://bucket/hourly/ {s3}"));
    let _restored =
        start("new", &format!("--from=s3://bucket/large --etcd-servers={} --etcd-prefix=/new {s3}", etcd.url()));
    ensure!(secret() == "Yg==" && dir.path("new/store/etcd.json").exists());
    ensure!(std::fs::read(dir.path("new/manifests/noise"))? == std::fs::read(data.join("manifests/noise"))?);
    Ok(())
}
