//! Linux capabilities.

use rustix::thread::CapabilitySet;
use rustix::thread::{CapabilitySets, capabilities, set_capabilities};

use crate::{Context, Result};

/// Names without `CAP_`, by number. Source: linux/capability.h.
pub const NAMES: [&str; 41] = [
    "CHOWN",
    "DAC_OVERRIDE",
    "DAC_READ_SEARCH",
    "FOWNER",
    "FSETID",
    "KILL",
    "SETGID",
    "SETUID",
    "SETPCAP",
    "LINUX_IMMUTABLE",
    "NET_BIND_SERVICE",
    "NET_BROADCAST",
    "NET_ADMIN",
    "NET_RAW",
    "IPC_LOCK",
    "IPC_OWNER",
    "SYS_MODULE",
    "SYS_RAWIO",
    "SYS_CHROOT",
    "SYS_PTRACE",
    "SYS_PACCT",
    "SYS_ADMIN",
    "SYS_BOOT",
    "SYS_NICE",
    "SYS_RESOURCE",
    "SYS_TIME",
    "SYS_TTY_CONFIG",
    "MKNOD",
    "LEASE",
    "AUDIT_WRITE",
    "AUDIT_CONTROL",
    "SETFCAP",
    "MAC_OVERRIDE",
    "MAC_ADMIN",
    "SYSLOG",
    "WAKE_ALARM",
    "BLOCK_SUSPEND",
    "AUDIT_READ",
    "PERFMON",
    "BPF",
    "CHECKPOINT_RESTORE",
];

/// A set of capabilities, one bit each.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq, serde::Serialize, serde::Deserialize)]
pub struct Caps(pub u64);

impl Caps {
    /// All capabilities in [`NAMES`].
    pub const ALL: Self = Self((1 << NAMES.len()) - 1);

    /// Parses a capability name, in any case and with or without the `CAP_` prefix.
    #[must_use]
    pub fn from_name(name: &str) -> Option<Self> {
        let upper = name.to_ascii_uppercase();
        let name = upper.strip_prefix("CAP_").unwrap_or(&upper);
        NAMES.iter().position(|candidate| *candidate == name).map(|bit| Self(1 << bit))
    }

    /// Returns the union.
    #[must_use]
    pub fn with(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }

    /// Returns the capabilities that are not in `other`.
    #[must_use]
    pub fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }

    /// Returns the intersection.
    #[must_use]
    pub fn and(self, other: Self) -> Self {
        Self(self.0 & other.0)
    }

    /// Returns whether every capability of `other` is in this set.
    #[must_use]
    pub fn contains(self, other: Self) -> bool {
        self.0 & other.0 == other.0
    }
}

/// Returns the effective capabilities of the calling thread.
pub fn effective() -> Result<Caps> {
    Ok(Caps(capabilities(None).context(|| "read the capabilities".to_owned())?.effective.bits()))
}

/// Drops every capability not in `keep` from the bounding set, so that no executed program can gain it.
pub fn limit_bounding(keep: Caps) -> Result<()> {
    for bit in 0..64 {
        let one = CapabilitySet::from_bits_retain(1 << bit);
        match rustix::thread::capability_is_in_bounding_set(one) {
            // Past the last capability of this kernel.
            Err(_) => break,
            Ok(true) if !keep.contains(Caps(1 << bit)) => {
                rustix::thread::remove_capability_from_bounding_set(one)
                    .context(|| format!("drop capability {bit}"))?;
            }
            Ok(_) => {}
        }
    }
    Ok(())
}

/// Sets whether permitted capabilities survive a change to a non-root user (`PR_SET_KEEPCAPS`).
pub fn set_keep_caps(keep: bool) -> Result<()> {
    rustix::thread::set_keep_capabilities(keep).context(|| "keep capabilities".to_owned())
}

/// Sets the permitted and effective sets to `caps`, and clears the inheritable and ambient sets.
pub fn apply(caps: Caps) -> Result<()> {
    rustix::thread::clear_ambient_capability_set().context(|| "clear the ambient capabilities".to_owned())?;
    let set = CapabilitySet::from_bits_retain(caps.0);
    let sets = CapabilitySets { effective: set, permitted: set, inheritable: CapabilitySet::empty() };
    set_capabilities(None, sets).context(|| "set the capabilities".to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn names_are_found_in_every_spelling() {
        assert_eq!(Caps::from_name("cap_net_admin"), Some(Caps(1 << 12)));
        assert_eq!(Caps::from_name("CHECKPOINT_RESTORE"), Some(Caps(1 << 40)));
        assert_eq!(Caps::from_name("FLY"), None);
        assert_eq!(Caps::ALL.0, 0x1ff_ffff_ffff);
    }
}
