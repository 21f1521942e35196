//! Finds the files that the runtime would refuse when a container next starts, so that an upgrade can stop in time.

use std::path::Path;

const DEPTH_MAX: usize = 8;

/// Describes each CDI spec of the host, and each seccomp profile below `profiles`, whose keys are refused. Blocks.
#[must_use]
pub fn refused_files(profiles: &Path) -> Vec<String> {
    let mut refusals = Vec::from_iter(coracle_cdi::Host::real().invalid_specs(false).iter().map(ToString::to_string));
    add_profiles(profiles, DEPTH_MAX, &mut refusals);
    refusals
}

fn add_profiles(dir: &Path, depth_left: usize, refusals: &mut Vec<String>) {
    for path in dir.read_dir().into_iter().flatten().flatten().map(|entry| entry.path()) {
        if path.is_file() {
            refusals.extend(crate::seccomp::refusal(&path.to_string_lossy()));
        } else if depth_left > 0 {
            add_profiles(&path, depth_left - 1, refusals);
        }
    }
}
