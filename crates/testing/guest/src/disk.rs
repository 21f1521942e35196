//! The guest's root disk: the operating system, the start-up scripts and the test's files.

use std::fs;
use std::os::unix::fs::{PermissionsExt as _, symlink};
use std::path::{Path, PathBuf};
use std::process::Command;

use anyhow::{Context as _, Result, ensure};

use crate::{Options, System};

/// Path, mode and contents of a file.
type Entry = (&'static str, u32, &'static str);

const PATH: &str = "/usr/sbin:/sbin:/usr/bin:/bin";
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

/// Writes the image of the root disk, using `scratch` for temporary files.
pub(crate) fn write(image: &Path, options: &Options, scratch: &Path) -> Result<()> {
    let root = scratch.join("root");
    match options.system {
        System::Busybox | System::Arm64 => populate_busybox(&root, options.system)?,
        System::Debian12 | System::Debian13 => populate_debian(&root, options.system)?,
    }
    write_files(&root, &COMMON_FILES)?;
    for file in &options.files {
        // A hard link would give the label to the host's file too.
        copy(&file.source, &root.join(file.target.trim_start_matches('/')), !options.selinux)?;
    }
    if let Some(script) = &options.prepare {
        run(Command::new("chroot").env_clear().env("PATH", PATH).arg(&root).args(["sh", "-ec", script]))?;
    }
    if options.selinux {
        label(&root)?;
    }

    make_file_system(image, &root, options)?;
    fs::remove_dir_all(&root)?;
    Ok(())
}

fn make_file_system(image: &Path, root: &Path, options: &Options) -> Result<()> {
    if options.btrfs {
        fs::File::create(image)?.set_len(u64::from(options.disk_mib) << 20)?;
        // Older releases of the program drop the label of the top directory.
        return run(guests_program(root, "usr/sbin/mkfs.btrfs").args(["--quiet", "--rootdir"]).arg(root).arg(image));
    }

    let mut mkfs = Command::new("mkfs.ext4");
    let journal = if options.journal { "has_journal" } else { "^has_journal" };
    mkfs.env("PATH", PATH).args(["-q", "-O", journal, "-d"]).arg(root);
    run(mkfs.arg(image).arg(format!("{}M", options.disk_mib)))
}

/// Gives each file its SELinux label, which would take the guest minutes and a reboot.
fn label(root: &Path) -> Result<()> {
    let policy = root.join("etc/selinux/default/contexts/files/file_contexts");
    run(guests_program(root, "usr/sbin/setfiles").args(["-F", "-m", "-r"]).arg(root).arg(policy).arg(root))
}

/// Returns a command that runs a program of a Debian root on the host, with the root's libraries.
fn guests_program(root: &Path, program: &str) -> Command {
    let libraries = root.join("usr/lib/x86_64-linux-gnu");
    let mut command = Command::new(libraries.join("ld-linux-x86-64.so.2"));
    command.arg("--library-path").arg(libraries).arg(root.join(program));
    command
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

fn populate_debian(root: &Path, system: System) -> Result<()> {
    fs::create_dir(root)?;
    let archive = system.cache_dir().join("root.tar");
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

/// Copies like `cp -a`, with hard links if `may_link` and both paths are on one file system.
fn copy(source: &Path, target: &Path, may_link: bool) -> Result<()> {
    if let Some(parent) = target.parent() {
        fs::create_dir_all(parent)?;
    }
    if may_link && run(Command::new("cp").arg("-al").arg(source).arg(target)).is_ok() {
        return Ok(());
    }

    // A failed attempt may have created directories.
    if may_link {
        let _ = fs::remove_dir_all(target);
    }
    run(Command::new("cp").arg("-a").arg(source).arg(target))
}

pub(crate) fn run(command: &mut Command) -> Result<()> {
    let output = command.output().with_context(|| format!("{command:?}: run scripts/setup"))?;
    ensure!(output.status.success(), "{command:?}: {}", String::from_utf8_lossy(&output.stderr));
    Ok(())
}
