//! The class `nginx` beside real nginx. `nginx/compare.py` sends both the requests of `nginx/cases.yaml`.

use anyhow::Result;
use coracle_testkit::Lab;

use super::{PEERS, PYTHON, SCRIPTS};
use crate::cluster::host::{self, Host};

#[test]
fn clients_and_backends_see_what_they_do_with_nginx() -> Result<()> {
    let lab = Lab::new()?;
    let mut host = Host::new(&lab, "first")?;
    host.start("up", "Ready after")?;
    let result = host.sh(&format!("{PYTHON} -B {SCRIPTS}/nginx/compare.py {PEERS} {}", host.machine.address()));
    host::with_logs(result.map(|summary| println!("{summary}")), &[host])
}
