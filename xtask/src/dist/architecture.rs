//! The architectures that have packages: how to build for each, run its programs and recognize them.

use std::path::Path;
use std::process::Command;

use anyhow::{Context as _, Result, bail, ensure};

/// An architecture, under Debian's and Go's name.
#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum Architecture {
    /// x86-64.
    Amd64,
    /// ARMv8.0 and later, with pages of 4, 16 or 64 KiB.
    Arm64,
}

impl Architecture {
    /// Returns the architecture of a binary from the output of `readelf --file-header --program-headers --wide`. Fails if
    /// the binary would not run on every machine of that architecture.
    pub fn of_binary(headers: &str) -> Result<Self> {
        ensure!(!headers.contains("INTERP"), "it is linked dynamically: build it in the repository, without RUSTFLAGS");
        let machine = headers.lines().find_map(|line| line.trim_start().strip_prefix("Machine:"));
        let (architecture, page_bytes_max) = match machine.context("it has no ELF header")?.trim() {
            "Advanced Micro Devices X86-64" => (Self::Amd64, 4 << 10),
            "AArch64" => (Self::Arm64, 64 << 10),
            other => bail!("no packages are defined for {other}"),
        };
        for segment in headers.lines().filter(|line| line.trim_start().starts_with("LOAD ")) {
            let (_, alignment) = segment.rsplit_once("0x").context("a segment has no alignment")?;
            let alignment = u64::from_str_radix(alignment.trim(), 16)?;
            ensure!(
                alignment >= page_bytes_max,
                "a segment is aligned to {alignment} bytes, and a kernel with larger pages cannot load it: \
                 link with -z max-page-size={page_bytes_max}"
            );
        }
        Ok(architecture)
    }

    /// Returns the name in the packages.
    pub fn name(self) -> &'static str {
        match self {
            Self::Amd64 => "amd64",
            Self::Arm64 => "arm64",
        }
    }

    /// Makes `cargo` build for this architecture. Fails if a tool is missing, so that no long build is in vain.
    pub fn select(self, cargo: &mut Command) -> Result<()> {
        if self.is_native() {
            return Ok(());
        }
        let cpu = self.cpu();
        cargo.arg(format!("--target={cpu}-unknown-linux-gnu"));
        // Not in .cargo/config.toml, where it would apply to native builds too, whose compiler may have another name.
        let variable = format!("CARGO_TARGET_{}_UNKNOWN_LINUX_GNU_LINKER", cpu.to_uppercase());
        if std::env::var_os(&variable).is_none() {
            let linker = format!("{cpu}-linux-gnu-gcc");
            let packages = format!("gcc-{}-linux-gnu and libc6-dev-{}-cross", cpu.replace('_', "-"), self.name());
            require(&linker, &packages)?;
            cargo.env(variable, linker);
        }
        self.emulator().map(drop)
    }

    /// Returns a command that runs `binary`, in an emulator if this machine has another architecture.
    pub fn command(self, binary: &Path) -> Result<Command> {
        if self.is_native() {
            return Ok(Command::new(binary));
        }
        let mut command = self.emulator()?;
        command.arg(binary);
        Ok(command)
    }

    fn emulator(self) -> Result<Command> {
        let program = format!("qemu-{}", self.cpu());
        require(&program, "qemu-user")?;
        let mut command = Command::new(program);
        if self == Self::Arm64 {
            // The CPU of a Raspberry Pi 3, so that a binary which cannot start on ARMv8.0 is not packaged.
            command.args(["-cpu", "cortex-a53"]);
        }
        Ok(command)
    }

    /// Returns the name that Rust, GCC, QEMU and RPM use.
    pub fn cpu(self) -> &'static str {
        match self {
            Self::Amd64 => "x86_64",
            Self::Arm64 => "aarch64",
        }
    }

    /// Returns whether this machine has the architecture.
    pub fn is_native(self) -> bool {
        self.cpu() == std::env::consts::ARCH
    }
}

fn require(program: &str, packages: &str) -> Result<()> {
    let output = Command::new(program).arg("--version").output();
    output.map(drop).with_context(|| format!("run {program}: on Debian and Ubuntu, install {packages}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn of(machine: &str, alignment: &str) -> Result<Architecture, String> {
        let headers = format!(
            "ELF Header:\n  Machine:                           {machine}\nProgram Headers:
  LOAD           0x000000 0x0000000000400000 0x0000000000400000 0x1cb1ac 0x1cb1ac R E 0x10000
  LOAD           0x1d8a90 0x00000000005d8a90 0x00000000005d8a90 0x009201 0x0102d0 RW  {alignment}
  TLS            0x1d8a90 0x00000000005d8a90 0x00000000005d8a90 0x000030 0x000088 R   0x8\n"
        );
        Architecture::of_binary(&headers).map_err(|error| error.to_string())
    }

    #[test]
    fn accepts_only_binaries_that_load_with_every_page_size() {
        assert_eq!(of("Advanced Micro Devices X86-64", "0x1000"), Ok(Architecture::Amd64));
        assert_eq!(of("AArch64", "0x10000"), Ok(Architecture::Arm64));
        assert!(of("AArch64", "0x4000").is_err_and(|error| error.ends_with("link with -z max-page-size=65536")));
        assert_eq!(of("RISC-V", "0x1000"), Err("no packages are defined for RISC-V".to_owned()));
    }
}
