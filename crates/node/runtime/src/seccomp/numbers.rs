//! System call numbers of each ABI.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Set in the number of every x32 system call. Source: asm/unistd.h `__X32_SYSCALL_BIT`.
pub(super) const X32_BIT: u32 = 0x4000_0000;

/// A system call interface, in the order of the columns of `syscalls.txt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Abi {
    X86_64,
    X86,
    X32,
    Arm64,
    Arm,
}

impl Abi {
    /// The ABIs that programs can use on this host, the native one first.
    pub const HOST: &[Self] =
        if cfg!(target_arch = "aarch64") { &[Self::Arm64, Self::Arm] } else { &[Self::X86_64, Self::X86, Self::X32] };

    /// Returns the number that a filter sees, or `None` if the ABI has no such call.
    pub fn number(self, name: &str) -> Option<u32> {
        static ROWS: LazyLock<BTreeMap<&str, &str>> = LazyLock::new(|| {
            let rows = include_str!("syscalls.txt").lines().filter(|line| !line.starts_with('#'));
            rows.filter_map(|line| line.split_once(' ')).collect()
        });
        let number: u32 = ROWS.get(name)?.split_whitespace().nth(self as usize)?.parse().ok()?;
        Some(if self == Self::X32 { number | X32_BIT } else { number })
    }

    /// Source: linux/audit.h `AUDIT_ARCH_*`.
    pub fn audit_arch(self) -> u32 {
        match self {
            Self::X86_64 | Self::X32 => 0xc000_003e,
            Self::X86 => 0x4000_0003,
            Self::Arm64 => 0xc000_00b7,
            Self::Arm => 0x4000_0028,
        }
    }

    /// Returns the name used in the `architectures` of a profile.
    pub fn profile_name(self) -> &'static str {
        match self {
            Self::X86_64 => "SCMP_ARCH_X86_64",
            Self::X86 => "SCMP_ARCH_X86",
            Self::X32 => "SCMP_ARCH_X32",
            Self::Arm64 => "SCMP_ARCH_AARCH64",
            Self::Arm => "SCMP_ARCH_ARM",
        }
    }

    /// Returns whether the kernel ignores the upper half of arguments.
    pub fn has_32_bit_arguments(self) -> bool {
        matches!(self, Self::X86 | Self::Arm)
    }

    /// Returns whether the call is in a range of its own, above the sequence that new calls are appended to.
    pub fn is_private(self, number: u32) -> bool {
        match self {
            Self::X32 => number >= X32_BIT + 512,
            Self::Arm => number >= 0x000f_0000,
            _ => false,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::io::Write as _;
    use std::process::{Command, Stdio};

    use super::*;

    /// Calls from this number on are younger than Debian 12's headers.
    const AFTER_LINUX_6_1: u32 = 451;

    fn preprocess(triple: &str, flags: &[&str], source: &str) -> String {
        let mut cpp = Command::new("cpp");
        cpp.args(["-nostdinc", "-undef", "-P", "-I", &format!("/usr/{triple}/include")]).args(flags);
        let mut child = cpp.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("cpp: run scripts/setup");
        child.stdin.take().unwrap().write_all(format!("#include <asm/unistd.h>\n{source}").as_bytes()).unwrap();
        let output = child.wait_with_output().unwrap();
        assert!(output.status.success(), "headers for {triple}: run scripts/setup");
        String::from_utf8(output.stdout).unwrap()
    }

    /// Returns the system calls that the kernel's headers define.
    fn header_numbers(triple: &str, define: &str) -> BTreeMap<String, u32> {
        let macros = preprocess(triple, &["-dM", define], "");
        let lines = macros.lines().filter_map(|line| {
            let name = line.split(' ').nth(1)?;
            let call = name.strip_prefix("__NR_").or(name.strip_prefix("__ARM_NR_"))?;
            let is_call = call == call.to_lowercase() && !["syscalls", "arch_specific_syscall"].contains(&call);
            is_call.then(|| format!("\"{call}\" {name}\n"))
        });
        let expanded = preprocess(triple, &[define], &lines.collect::<String>());
        let term =
            |text: &str| text.strip_prefix("0x").map_or_else(|| text.parse(), |hex| u32::from_str_radix(hex, 16));
        let numbers = expanded.lines().filter_map(|line| {
            let (call, sum) = line.strip_prefix('"')?.split_once('"')?;
            let terms = sum.split(['(', ')', '+', ' ']).filter(|text| !text.is_empty());
            Some((call.to_owned(), terms.map(|text| term(text).unwrap()).sum()))
        });
        numbers.collect()
    }

    #[test]
    fn numbers_match_the_kernel_headers() {
        for (abi, triple, define) in [
            (Abi::X86_64, "x86_64-linux-gnu", "-D__x86_64__"),
            (Abi::X86, "x86_64-linux-gnu", "-D__i386__"),
            (Abi::X32, "x86_64-linux-gnu", "-D__ILP32__"),
            (Abi::Arm64, "aarch64-linux-gnu", "-D__aarch64__"),
            (Abi::Arm, "arm-linux-gnueabihf", "-D__ARM_EABI__"),
        ] {
            let headers = header_numbers(triple, define);
            assert!(headers.len() > 300, "{abi:?}");
            for (name, number) in &headers {
                assert_eq!(abi.number(name), Some(*number), "{abi:?} {name}");
            }
            for name in include_str!("syscalls.txt").lines().filter_map(|line| line.split(' ').next()) {
                let is_old = abi.number(name).is_some_and(|number| number & !X32_BIT < AFTER_LINUX_6_1);
                assert!(!is_old || headers.contains_key(name) || name == "uretprobe", "{abi:?} {name}");
            }
        }
    }
}
