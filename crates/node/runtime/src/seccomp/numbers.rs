//! System call numbers of each ABI.

use std::collections::BTreeMap;
use std::sync::LazyLock;

/// Set in the number of every x32 system call. Source: asm/unistd.h `__X32_SYSCALL_BIT`.
pub const X32_BIT: u32 = 0x4000_0000;

/// A system call interface, in the order of the columns of `syscalls.txt`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Abi {
    /// 64-bit x86.
    X86_64,
    /// i386.
    X86,
    /// 64-bit x86 with 32-bit pointers.
    X32,
    /// AArch64.
    Arm64,
    /// 32-bit Arm with the EABI.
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
