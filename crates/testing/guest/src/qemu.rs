//! The QEMU process of one boot.

use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result, ensure};

use crate::kernel::Kernel;
use crate::{HOST_ADDRESS, Options, System};

const EXIT_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// Turns off the kernel's hardening and self-tests, which are slow to emulate.
const LESS_WORK: &str = "mitigations=off norandmaps init_on_alloc=0 cryptomgr.notests";

/// A TCP port of the host's loopback interface that is forwarded to the guest.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Forward {
    pub host: u16,
    pub guest: u16,
}

/// A QEMU process; killed on drop.
pub(crate) struct Qemu(Child);

impl Qemu {
    /// Boots the disk and initramfs in `dir`. QEMU exits when the guest powers off or reboots.
    pub fn spawn(kernel: &Kernel, options: &Options, forwards: &[Forward], dir: &Path) -> Result<Self> {
        let (program, machine, cpu) = match options.system {
            System::Busybox | System::Debian12 | System::Debian13 => ("qemu-system-x86_64", "q35", "max,la57=off"),
            System::Arm64 => ("qemu-system-aarch64", "virt", "cortex-a76"),
        };
        let mut command = Command::new(program);
        command.args(["-nodefaults", "-no-user-config", "-display", "none", "-machine", machine]);
        if options.tap.is_none() {
            command.arg("-no-reboot");
        }
        // With a thread for each of several CPUs, QEMU can abort in `iotlb_to_section` when one CPU changes the memory map
        // while another uses it. One CPU also spares the emulator its memory barriers, and leaves a core to other tests.
        command.args(["-accel", "tcg,thread=single,tb-size=512", "-cpu", cpu]);
        command.args(["-m", &options.memory_mib.to_string(), "-smp", "1"]);
        command.arg("-kernel").arg(kernel.image()).arg("-initrd").arg(dir.join("initramfs"));
        command.arg("-append").arg(kernel_command_line(options));
        let drive = |path: &Path, flags: &str| format!("file={},if=virtio,format=raw,{flags}", path.display());
        command.args(["-drive", &drive(&dir.join("disk.img"), "cache=unsafe")]);
        command.args(["-drive", &drive(&kernel.modules(), "readonly=on")]);
        command.arg("-netdev").arg(netdev(options, forwards));
        command.args(["-device", "virtio-net-pci,netdev=net,romfile="]);
        command.args(["-device", "virtio-rng-pci", "-device", "virtio-serial-pci"]);
        command.arg("-chardev").arg(format!("socket,id=agent,path={},server=on,wait=off", dir.join("agent").display()));
        command.args(["-device", "virtserialport,chardev=agent,name=agent"]);
        command.arg("-serial").arg(format!("file:{}", dir.join("console.log").display()));
        command.stdin(Stdio::null()).stdout(Stdio::null()).stderr(std::fs::File::create(dir.join("qemu.log"))?);
        command.spawn().map(Self).with_context(|| format!("{program}: run scripts/setup"))
    }

    /// Sends SIGKILL and waits.
    pub fn kill(&mut self) -> Result<()> {
        self.0.kill()?;
        Ok(self.0.wait().map(drop)?)
    }

    /// Waits until QEMU has exited.
    pub fn wait(&mut self, timeout: Duration) -> Result<()> {
        let deadline = Instant::now() + timeout;
        while self.0.try_wait()?.is_none() {
            ensure!(Instant::now() < deadline, "the guest did not shut down within {timeout:?}");
            std::thread::sleep(EXIT_POLL_INTERVAL);
        }
        Ok(())
    }
}

impl Drop for Qemu {
    fn drop(&mut self) {
        // It may have exited already.
        let _ = self.0.kill();
        let _ = self.0.wait();
    }
}

fn kernel_command_line(options: &Options) -> String {
    let system = match options.system {
        System::Busybox => "console=ttyS0 cgroup_no_v1=all",
        System::Arm64 => "console=ttyAMA0 cgroup_no_v1=all",
        // Without udev, the getty would wait for its device forever.
        System::Debian12 => "console=ttyS0 systemd.getty_auto=no systemd.default_timeout_start_sec=600",
        System::Debian13 => "console=ttyS0 systemd.getty_auto=no systemd.default_timeout_start_sec=600 net.ifnames=0",
    };
    let security = if options.selinux { "security=selinux enforcing=1" } else { "" };
    format!(
        "quiet loglevel=4 panic=-1 {LESS_WORK} random.trust_cpu=on no_timer_check {system} {security} guest_address={} {}",
        options.address, options.kernel_arguments
    )
}

/// `restrict=on` drops all traffic but the listed forwards.
fn netdev(options: &Options, forwards: &[Forward]) -> String {
    if let Some(tap) = options.tap {
        return format!("tap,id=net,ifname={tap},script=no,downscript=no");
    }

    let address = options.address;
    let inbound = forwards.iter().map(|port| format!(",hostfwd=tcp:127.0.0.1:{}-{address}:{}", port.host, port.guest));
    // QEMU runs the command once for each connection.
    let outbound = options
        .host_ports
        .iter()
        .map(|port| format!(",guestfwd=tcp:{HOST_ADDRESS}:{port}-cmd:/bin/busybox nc 127.0.0.1 {port}"));
    format!("user,id=net,restrict=on{}", inbound.chain(outbound).collect::<String>())
}
