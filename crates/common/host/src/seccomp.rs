//! Installs seccomp filters.

use serde::{Deserialize, Serialize};

use crate::{Context, Error, Result};

/// One instruction of classic BPF. Source: linux/filter.h `struct sock_filter`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize)]
#[repr(C)]
pub struct Instruction {
    /// The opcode.
    pub code: u16,
    /// How many instructions to skip if the condition holds.
    pub jump_true: u8,
    /// How many instructions to skip otherwise.
    pub jump_false: u8,
    /// The operand.
    pub k: u32,
}

/// Maximum length of a filter. Source: linux/bpf_common.h `BPF_MAXINSNS`.
pub const INSTRUCTIONS_MAX: usize = 4096;

/// Installs a filter on the calling thread. Needs `no_new_privs` or CAP_SYS_ADMIN. With `logs`, the kernel logs each call
/// that the filter does not allow.
pub fn install(program: &[Instruction], logs: bool) -> Result<()> {
    let flags = if logs { libc::SECCOMP_FILTER_FLAG_LOG } else { 0 };
    let operation = || "install the seccomp filter".to_owned();
    let length = u16::try_from(program.len()).ok().filter(|_| program.len() <= INSTRUCTIONS_MAX);
    let length = length.ok_or_else(|| Error::new(operation(), libc::E2BIG))?;
    let program = libc::sock_fprog { len: length, filter: program.as_ptr().cast::<libc::sock_filter>().cast_mut() };
    // SAFETY: `Instruction` has the layout of `sock_filter`; the slice lives through the call, and the kernel copies it.
    let result =
        unsafe { libc::syscall(libc::SYS_seccomp, libc::SECCOMP_SET_MODE_FILTER, flags, std::ptr::from_ref(&program)) };
    if result == 0 { Ok(()) } else { Err(std::io::Error::last_os_error()).context(operation) }
}

/// Prevents executed programs from gaining privileges through set-user-ID bits or file capabilities.
pub fn set_no_new_privs() -> Result<()> {
    rustix::thread::set_no_new_privs(true).context(|| "set no_new_privs".to_owned())
}
