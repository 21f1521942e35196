//! The life cycle of a cluster that is full of admission control and GitOps.

pub mod fixture;

use anyhow::Result;
use coracle_testkit::Lab;

use self::fixture::FullCluster;
use crate::cluster::host::{Host, with_logs};

#[test]
fn a_full_cluster_refuses_and_prunes() -> Result<()> {
    let lab = Lab::new()?;
    let mut hosts = [Host::new(&lab, "main")?];
    let result = scenario(&mut hosts[0]);
    with_logs(result, &hosts)
}

fn scenario(main: &mut Host) -> Result<()> {
    main.start("up", "Ready after")?;
    main.load_image()?;
    let full = FullCluster::install(&main.machine, "main")?;
    full.refuse_all(&main.machine)?;
    full.admit_again(&main.machine)?;

    for name in ["a", "b"] {
        full.sync(
            &main.machine,
            &format!("apiVersion: v1\nkind: Secret\nmetadata: {{name: {name}, namespace: shop}}"),
        )?;
    }
    main.prints("kubectl -n shop get secrets -o name", "secret/b")
}
