//! The packages for a system's package manager: Debian's and RPM. They have the same files and scripts.

use std::collections::BTreeSet;
use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::Result;

use super::{COMPLETIONS, Release, install, output};

const SUMMARY: &str = "Kubernetes in one binary";
const DESCRIPTION: [&str; 2] = [
    "API server, scheduler, controllers, kubelet, container runtime, pod network",
    "and DNS. Run \"coracle service install\" to start a cluster at boot.",
];

/// Lets ordinary users' commands create user namespaces where AppArmor restricts that, as Ubuntu's profile for Podman does.
const APPARMOR_PROFILE: &str = "abi <abi/4.0>,

profile usr.bin.coracle /usr/bin/coracle flags=(unconfined) {
  userns,
}
";

/// Remembers the profile of the old package, by which [`AFTER_INSTALL`] knows whether the installed copy was edited.
const BEFORE_INSTALL: &str = "if cmp -s /usr/share/coracle/apparmor /etc/apparmor.d/usr.bin.coracle; then
  cp /usr/share/coracle/apparmor /usr/share/coracle/apparmor.previous
fi
";
/// Installs or updates the profile, which AppArmor before 4.0 cannot parse and does not need.
/// After an upgrade, restarts a service that runs the package's binary. Pods keep running.
const AFTER_INSTALL: &str = r#"if [ -e /etc/apparmor.d/abi/4.0 ] && [ ! -e /etc/apparmor.d/coracle ]; then
  if [ ! -e /etc/apparmor.d/usr.bin.coracle ] || cmp -s /usr/share/coracle/apparmor.previous /etc/apparmor.d/usr.bin.coracle; then
    cp /usr/share/coracle/apparmor /etc/apparmor.d/usr.bin.coracle
  elif ! cmp -s /usr/share/coracle/apparmor /etc/apparmor.d/usr.bin.coracle; then
    echo "/etc/apparmor.d/usr.bin.coracle was edited and is kept: compare it with /usr/share/coracle/apparmor" >&2
  fi
  if grep -qs Y /sys/module/apparmor/parameters/enabled; then
    apparmor_parser -r /etc/apparmor.d/usr.bin.coracle || echo "the AppArmor profile is not loaded: see coracle doctor" >&2
  fi
fi
rm -f /usr/share/coracle/apparmor.previous
if [ -d /run/systemd/system ] && grep -qs '^ExecStart=/usr/bin/coracle ' /etc/systemd/system/coracle.service; then
  systemctl try-restart coracle.service || echo "coracle.service failed to restart: see journalctl -u coracle" >&2
fi
"#;
/// Removes a service that would lose its binary, and the profile unless it was edited.
const BEFORE_REMOVAL: &str = r#"if [ -e /etc/apparmor.d/usr.bin.coracle ] && cmp -s /usr/share/coracle/apparmor /etc/apparmor.d/usr.bin.coracle; then
  apparmor_parser -R /etc/apparmor.d/usr.bin.coracle 2>/dev/null || true
  rm /etc/apparmor.d/usr.bin.coracle
fi
if [ -d /run/systemd/system ] && grep -qs '^ExecStart=/usr/bin/coracle ' /etc/systemd/system/coracle.service; then
  /usr/bin/coracle service uninstall || echo "coracle.service is still installed: disable it with systemctl" >&2
fi
"#;

/// Where a family of distributions differs from the other, below `usr/share`.
struct Layout {
    licenses: &'static str,
    own_license: &'static str,
    zsh: &'static str,
}

const DEBIAN: Layout = Layout { licenses: "doc/coracle", own_license: "copyright", zsh: "zsh/vendor-completions" };
const FEDORA: Layout = Layout { licenses: "licenses/coracle", own_license: "LICENSE", zsh: "zsh/site-functions" };

pub(super) fn deb(release: &Release, root: &Path, out: &Path) -> Result<PathBuf> {
    let version = version(release);
    let architecture = release.architecture.name();
    let control = format!(
        "Package: coracle
Version: {version}
Architecture: {architecture}
Maintainer: The Coracle developers
Installed-Size: {}
Recommends: ca-certificates, passt, uidmap
Suggests: apparmor
Section: admin
Priority: optional
Description: {SUMMARY}
 {}
",
        release.binary.len().div_ceil(1024),
        DESCRIPTION.join("\n ")
    );
    install(root, "DEBIAN/control", control.as_bytes(), 0o644)?;
    for (name, action, script) in [
        ("preinst", "upgrade", BEFORE_INSTALL),
        ("postinst", "configure", AFTER_INSTALL),
        ("prerm", "remove", BEFORE_REMOVAL),
    ] {
        let script = format!("#!/bin/sh\nset -e\n[ \"$1\" = {action} ] || exit 0\n{script}");
        install(root, &format!("DEBIAN/{name}"), script.as_bytes(), 0o755)?;
    }
    write_files(release, &DEBIAN, root)?;
    install(root, "DEBIAN/md5sums", md5sums(root)?.as_bytes(), 0o644)?;

    let path = out.join(format!("coracle_{version}_{architecture}.deb"));
    // Every release of dpkg reads gzip.
    output(Command::new("dpkg-deb").args(["--root-owner-group", "-Zgzip", "--build"]).arg(root).arg(&path))?;
    Ok(path)
}

/// Returns the checksums that `dpkg --verify` and `debsums` compare the installed files with.
fn md5sums(root: &Path) -> Result<String> {
    let found = output(Command::new("find").args(["usr", "-type", "f"]).current_dir(root))?;
    output(Command::new("md5sum").args(BTreeSet::from_iter(found.lines())).current_dir(root))
}

/// Returns `None`, and says so, on a machine without `rpmbuild`.
pub(super) fn rpm(release: &Release, dir: &Path, out: &Path) -> Result<Option<PathBuf>> {
    if Command::new("rpmbuild").arg("--version").output().is_err() {
        eprintln!("no RPM is built: that needs rpmbuild, from Debian's package rpm");
        return Ok(None);
    }

    let version = version(release);
    let cpu = release.architecture.cpu();
    write_files(release, &FEDORA, &dir.join("files"))?;
    fs::write(dir.join("coracle.spec"), spec(&version))?;

    let mut rpmbuild = Command::new("rpmbuild");
    rpmbuild.current_dir(dir).env("FILES", dir.join("files")).env("TOP", dir);
    rpmbuild.args(["-bb", "--quiet", "--nodeps", "--target", &format!("{cpu}-linux"), "coracle.spec"]);
    for definition in [
        "_topdir %{getenv:TOP}",
        "_dbpath %{_topdir}/database",
        "_buildhost localhost",
        "_binary_payload w6.gzdio",
        // These would strip the binary and add links to it, so that it differed from the one in the other packages.
        "__os_install_post %{nil}",
        "debug_package %{nil}",
        "_build_id_links none",
    ] {
        rpmbuild.args(["--define", definition]);
    }
    output(&mut rpmbuild)?;

    let name = format!("coracle-{version}-1.{cpu}.rpm");
    fs::rename(dir.join("RPMS").join(cpu).join(&name), out.join(&name))?;
    Ok(Some(out.join(name)))
}

/// `%posttrans` runs once the old package is gone, and `%preun` gets the number of packages that remain.
fn spec(version: &str) -> String {
    format!(
        r#"Name: coracle
Version: {version}
Release: 1
Summary: {SUMMARY}
License: Apache-2.0
AutoReqProv: no
Recommends: ca-certificates, passt, (container-selinux if selinux-policy-targeted)

%description
{}

%install
mkdir -p "$RPM_BUILD_ROOT"
cp -a "$FILES/." "$RPM_BUILD_ROOT"

%files
%defattr(-,root,root)
/usr/bin/coracle
/usr/share/coracle
%license /usr/share/licenses/coracle
/usr/share/bash-completion/completions/*
/usr/share/fish/vendor_completions.d/*
/usr/share/zsh/site-functions/*
%doc /usr/share/man/man1/*

%pre
{BEFORE_INSTALL}
%posttrans
{AFTER_INSTALL}
%preun
[ "$1" = 0 ] || exit 0
{BEFORE_REMOVAL}"#,
        DESCRIPTION.join("\n")
    )
}

/// For both package managers, `~` sorts a pre-release before its release.
fn version(release: &Release) -> String {
    release.version.replace('-', "~")
}

fn write_files(release: &Release, layout: &Layout, root: &Path) -> Result<()> {
    let share =
        |dir: &str, file: &str, contents: &[u8]| install(root, &format!("usr/share/{dir}/{file}"), contents, 0o644);
    install(root, "usr/bin/coracle", &release.binary, 0o755)?;
    share("coracle", "apparmor", APPARMOR_PROFILE.as_bytes())?;
    share(layout.licenses, layout.own_license, &release.license)?;
    release.notices.iter().try_for_each(|(file, text)| share(layout.licenses, file, text))?;
    release.man_pages.iter().try_for_each(|(file, page)| share("man/man1", file, page))?;

    let dirs = ["bash-completion/completions", layout.zsh, "fish/vendor_completions.d"];
    let mut scripts = COMPLETIONS.iter().zip(dirs).zip(&release.completions);
    scripts.try_for_each(|(((_, file), dir), script)| share(dir, file, script.as_bytes()))
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Runs the scripts of an upgrade below a temporary root, and returns the installed profile.
    fn upgrade(installed: &str) -> String {
        let root = tempfile::tempdir().expect("a directory");
        let write = |path: &str, text: &str| install(root.path(), path, text.as_bytes(), 0o644).expect("write");
        let run = |script: &str| {
            output(Command::new("sh").current_dir(&root).args(["-ec", &script.replace(" /", " ./")]))
                .expect("a success");
        };

        write("etc/apparmor.d/abi/4.0", "");
        write("etc/apparmor.d/usr.bin.coracle", installed);
        write("usr/share/coracle/apparmor", "old");
        run(BEFORE_INSTALL);
        write("usr/share/coracle/apparmor", "new");
        // The upgrade is interrupted here, and repeated.
        run(BEFORE_INSTALL);
        run(AFTER_INSTALL);

        assert!(!root.path().join("usr/share/coracle/apparmor.previous").exists());
        fs::read_to_string(root.path().join("etc/apparmor.d/usr.bin.coracle")).expect("a profile")
    }

    #[test]
    fn an_upgrade_updates_the_profile_unless_it_was_edited() {
        assert_eq!(upgrade("old"), "new");
        assert_eq!(upgrade("edited"), "edited");
    }
}
