//! Partitions and restarts.

use std::time::Duration;

use anyhow::Result;
use coracle_testkit::Lab;

#[test]
fn machines_can_be_partitioned_and_restarted() -> Result<()> {
    let lab = Lab::new()?;
    let (a, b) = (lab.machine("a")?, lab.machine("b")?);
    let ping = format!("busybox ping -c 1 -W 2 {}", b.address());
    a.sh(&ping)?;
    b.disconnect()?;
    assert!(a.sh(&ping).is_err());
    b.connect()?;

    b.sh("touch /run/volatile /var/lib/kept")?;
    let mut process = b.spawn("sleep", b.command("bash").args(["-c", "echo started; exec sleep 600"]))?;
    process.wait_for_log("started", Duration::from_secs(60))?;
    b.power_off()?;
    assert!(!process.wait(Duration::from_secs(60))?.success());
    b.power_on()?;
    assert_eq!(b.sh("hostname; test ! -e /run/volatile; ls /var/lib")?, "b\nkept\n");
    a.sh(&ping).map(drop)
}
