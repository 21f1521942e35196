//! The guest's root disk: the operating system, the start-up scripts and the test's files.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::{Options, System};

/// Path, mode and contents of a file.
type Entry = (&'static str, u32, &'static str);

const COMMON_FILES: [Entry; 5] = [
    ("etc/agent", 0o755, include_str!("files/agent.sh")),
    ("etc/start-network", 0o755, include_str!("files/network.sh")),
    ("etc/hosts", 0o644, "127.0.0.1 localhost guest\n"),
    ("etc/hostname", 0o644, "guest\n"),
    // QEMU's resolver, which does not respond on a restricted network.
    ("etc/resolv.conf", 0o644, "nameserver 10.0.2.3\n"),
];
const BUSYBOX_DIRS: [&str; 12] =
    ["bin", "sbin", "dev", "etc", "lib/modules", "proc", "root", "run", "sys", "tmp", "usr/bin", "var/lib"];
const BUSYBOX_FILES: [Entry; 4] = [
    ("etc/inittab", 0o644, include_str!("files/inittab")),
    ("etc/start", 0o755, include_str!("files/start.sh")),
    ("etc/passwd", 0o644, "root:x:0:0:root:/root:/bin/sh\nnobody:x:65534:65534:nobody:/:/bin/false\n"),
    ("etc/group", 0o644, "root:x:0:\nnogroup:x:65534:\n"),
];
const DEBIAN_FILES: [Entry; 3] = [
    ("etc/systemd/system/guest-agent.service", 0o644, include_str!("files/guest-agent.service")),
    ("etc/systemd/system/guest-network.service", 0o644, include_str!("files/guest-network.service")),
    // Without a machine ID, systemd would prompt for first-boot settings.
    ("etc/machine-id", 0o444, "0123456789abcdef0123456789abcdef\n"),
];

/// A file or directory that is copied into the guest.
#[derive(Debug, Clone)]
pub struct File {
    /// Path on the test host.
    pub source: PathBuf,
    /// Path in the guest: `/bin/coracle`.
    pub target: String,
}

/// Writes the ext4 image of the root disk, using `scratch` for temporary files.
pub(crate) fn write(image: &Path, options: &Options, scratch: &Path) -> Result<()> {
    let root = scratch.join("root");
    match options.system {
        System::Busybox | System::Arm64 => populate_busybox(&root, options.system)?,
        System::Debian12 => populate_debian(&root)?,
    }
    write_files(&root, &COMMON_FILES)?;
    for file in &options.files {
        copy(&file.source, &root.join(file.target.trim_start_matches('/')))?;
    }
    let mut mkfs = Command::new("mkfs.ext4");
    let journal = if options.journal { "has_journal" } else { "^has_journal" };
    mkfs.env("PATH", "/usr/sbin:/sbin:/usr/bin:/bin").args(["-q", "-O", journal, "-d"]).arg(&root);
    run(mkfs.arg(image).arg(format!("{}M", options.disk_mib)))?;
    fs::remove_dir_all(&root)?;
    Ok(())
}

fn populate_busybox(root: &Path, system: System) -> Result<()> {
    for dir in BUSYBOX_DIRS {
        fs::create_dir_all(root.join(dir))?;
    }
    fs::set_permissions(root.join("tmp"), fs::Permissions::from_mode(0o1777))?;
    write_files(root, &BUSYBOX_FILES)?;
    let busybox = system.busybox();
    fs::copy(&busybox, root.join("bin/busybox"))
        .with_context(|| format!("{}: run scripts/setup", busybox.display()))?;
    let applets = match system {
        System::Arm64 => Command::new("qemu-aarch64").arg(&busybox).arg("--list").output(),
        _ => Command::new(&busybox).arg("--list").output(),
    };
    let applets = applets.context("list the applets of busybox")?;
    for applet in String::from_utf8(applets.stdout)?.lines().filter(|applet| *applet != "busybox") {
        symlink("busybox", root.join("bin").join(applet))?;
    }
    // The kernel runs /sbin/modprobe, the initramfs /sbin/init.
    for applet in ["modprobe", "init"] {
        symlink("../bin/busybox", root.join("sbin").join(applet))?;
    }
    Ok(())
}

fn populate_debian(root: &Path) -> Result<()> {
    fs::create_dir(root)?;
    let archive = System::Debian12.cache_dir().join("root.tar");
    run(Command::new("tar").args(["--numeric-owner", "--exclude=./dev/*", "-xf"]).arg(archive).arg("-C").arg(root))?;
    fs::create_dir_all(root.join("usr/lib/modules"))?;
    write_files(root, &DEBIAN_FILES)?;
    let enabled = root.join("etc/systemd/system/multi-user.target.wants/guest-agent.service");
    Ok(symlink("../guest-agent.service", enabled)?)
}

fn write_files(root: &Path, files: &[Entry]) -> Result<()> {
    for (path, mode, contents) in files {
        let path = root.join(path);
        // An absolute symlink in the guest's tree would lead to a file of the host.
        if path.is_symlink() {
            fs::remove_file(&path)?;
        }
        fs::write(&path, contents)?;
        fs::set_permissions(&path, fs::Permissions::from_mode(*mode))?;
    }
    Ok(())
}

/// Copies like `cp -a`, with hard links if both paths are on one file system.
fn copy(source: &Path, target: &Path) -> Result<()> {
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    run(Command::new("cp").arg("-al").arg(source).arg(target)).or_else(|_| {
        // The failed attempt may have created directories.
        let _ = fs::remove_dir_all(target);
        run(Command::new("cp").arg("-a").arg(source).arg(target))
    })
}

fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}: run scripts/setup"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
