//! The container image: the binary and public root certificates, as an archive for `docker load`.
//!
//! The tests of the binary include this file, so it uses nothing else of this crate.

use std::fs;
use std::os::unix::fs::PermissionsExt as _;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};
use coracle_json::json;

/// Unlike the host's bundle, these include no private CA of the build machine.
const ROOT_CERTIFICATES: &str = "/usr/share/ca-certificates/mozilla";
const LICENSES: &str = "usr/share/licenses/coracle";
const DIRS: [&str; 8] = ["etc/ssl/certs", "root", "run", "tmp", "usr/bin", LICENSES, "var/lib/coracle", "var/log"];

/// Writes the image `coracle:VERSION` of a static binary into `out`, and returns the archive's path. `licenses` has the
/// names and contents of files.
pub fn write(
    binary: &Path,
    version: &str,
    architecture: &str,
    licenses: &[(&str, Vec<u8>)],
    out: &Path,
) -> Result<PathBuf> {
    let staging = tempfile::tempdir_in(out)?;
    let staging = staging.path();
    write_root(binary, licenses, &staging.join("root"))?;
    tar(&staging.join("layer.tar"), &staging.join("root"), &["."])?;

    let sum = run(Command::new("sha256sum").arg("layer.tar").current_dir(staging))?;
    let layer = format!("sha256:{}", sum.split(' ').next().unwrap_or_default());
    let config = json!({
        "architecture": architecture, "os": "linux", "rootfs": {"type": "layers", "diff_ids": [layer]},
        "config": {
            "Entrypoint": ["coracle"], "Cmd": ["up", "--listen=0.0.0.0:6443"], "Env": ["PATH=/usr/bin", "HOME=/root"],
            "ExposedPorts": {"6443/tcp": {}},
            // The overlays of pods cannot be on the container's own overlay.
            "Volumes": {"/var/lib/coracle": {}, "/var/lib/coracle-clusters": {}},
        },
    });
    let manifest =
        json!([{"Config": "config.json", "RepoTags": [format!("coracle:{version}")], "Layers": ["layer.tar"]}]);
    fs::write(staging.join("config.json"), config.to_string())?;
    fs::write(staging.join("manifest.json"), manifest.to_string())?;

    let path = out.join(format!("coracle-{version}-image-{architecture}.tar"));
    tar(&path, staging, &["manifest.json", "config.json", "layer.tar"])?;
    Ok(path)
}

fn write_root(binary: &Path, licenses: &[(&str, Vec<u8>)], root: &Path) -> Result<()> {
    DIRS.iter().try_for_each(|dir| fs::create_dir_all(root.join(dir)))?;
    fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;
    fs::copy(binary, root.join("usr/bin/coracle"))?;
    fs::write(root.join("etc/passwd"), "root:x:0:0:root:/root:/usr/bin/coracle\n")?;

    licenses.iter().try_for_each(|(name, text)| fs::write(root.join(LICENSES).join(name), text))?;
    let notice =
        "The root certificates are Mozilla's, under the Mozilla Public License 2.0: https://mozilla.org/MPL/2.0/\n";
    fs::write(root.join(LICENSES).join("root-certificates.txt"), notice)?;

    let entries = fs::read_dir(ROOT_CERTIFICATES).context("the image needs the package ca-certificates")?;
    let mut certificates = entries.map(|entry| fs::read(entry?.path())).collect::<Result<Vec<_>, _>>()?;
    certificates.sort();
    Ok(fs::write(root.join("etc/ssl/certs/ca-certificates.crt"), certificates.join(&b'\n'))?)
}

fn tar(archive: &Path, dir: &Path, entries: &[&str]) -> Result<()> {
    let mut tar = Command::new("tar");
    tar.args(["--owner=0", "--group=0", "--mode=a+rX", "--mtime=@0", "--sort=name", "-cf"]).arg(archive);
    run(tar.arg("-C").arg(dir).args(entries)).map(drop)
}

fn run(command: &mut Command) -> Result<String> {
    let output = command.output().with_context(|| format!("run {command:?}"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
