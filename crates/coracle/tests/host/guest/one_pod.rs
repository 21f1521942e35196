//! One pod with limits on cgroup v2. It is a static pod, because a control plane would cost the emulator far more.

use anyhow::Result;
use coracle_guest::{Guest, Options};

use super::{IMAGE, TIMEOUT, cluster_files};

/// Source of the weights: kubelet 1.34 with runc 1.3.
const EXPECTED: &str = "\
pod 28 90000 100000 67108864
container 76 90000 100000 67108864
OOM score of a critical pod -997
OOM kill of the whole container
";

#[test]
fn a_pod_is_limited_on_cgroup_v2() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let guest = Guest::start(&Options { files: cluster_files(dir.path()), ..Options::default() })?;
    let output = guest.ok(&format!("image={IMAGE}\n{}", include_str!("one_pod.sh")), TIMEOUT)?;
    assert_eq!(output, EXPECTED);
    Ok(())
}
