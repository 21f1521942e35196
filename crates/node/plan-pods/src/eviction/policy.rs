//! The eviction settings and their syntax. Source: kubelet `eviction/helpers.go` `ParseThresholdConfig`.

use std::collections::BTreeMap;
use std::fmt;
use std::str::FromStr;
use std::time::Duration;

use coracle_api_meta::Quantity;
use coracle_api_meta::quantity::Format;
use coracle_well_known::thresholds::{self, Threshold};

pub(super) const EPHEMERAL_STORAGE: &str = "ephemeral-storage";
/// 100% in the unit of [`Amount::Share`].
const WHOLE: u32 = 1_000_000;

/// An invalid eviction or garbage collection setting.
#[derive(Debug, Clone, PartialEq, Eq, thiserror::Error)]
pub enum PolicyError {
    /// No signal has this name.
    #[error("unsupported eviction signal {0}")]
    Signal(String),
    /// The text is no [`Amount`].
    #[error("{0:?} is neither a quantity such as 100Mi nor a percentage from 0% to 100%")]
    Amount(String),
    /// The text is no duration, or a negative one.
    #[error("{0:?} is not a duration such as 1m30s")]
    Duration(String),
    /// An item of a list has no separator.
    #[error("{0:?} is neither SIGNAL<VALUE nor SIGNAL=VALUE")]
    Item(String),
    /// A soft threshold has no grace period.
    #[error("grace period must be specified for the soft eviction threshold {0}")]
    NoGracePeriod(Signal),
    /// The image garbage collection thresholds are not in order.
    #[error("--image-gc-low-threshold must be less than --image-gc-high-threshold, which is at most 100")]
    ImageThresholds,
    /// The image garbage collection ages are not in order.
    #[error("imageMaximumGCAge must be greater than imageMinimumGCAge")]
    ImageAges,
}

/// An eviction signal, ordered from most to least urgent.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub enum Signal {
    /// Bytes of the machine's memory.
    MemoryAvailable,
    /// Bytes left below the memory limit of the cgroup of all pods.
    AllocatableMemoryAvailable,
    /// Bytes of the file system of the kubelet's root directory.
    NodeFsAvailable,
    /// Inodes of that file system.
    NodeFsInodesFree,
    /// Bytes of the file system of images.
    ImageFsAvailable,
    /// Inodes of that file system.
    ImageFsInodesFree,
    /// Bytes of the file system of writable layers.
    ContainerFsAvailable,
    /// Inodes of that file system.
    ContainerFsInodesFree,
    /// Process IDs.
    PidAvailable,
}

const NAMES: [(Signal, &str); 9] = [
    (Signal::MemoryAvailable, "memory.available"),
    (Signal::AllocatableMemoryAvailable, "allocatableMemory.available"),
    (Signal::NodeFsAvailable, "nodefs.available"),
    (Signal::NodeFsInodesFree, "nodefs.inodesFree"),
    (Signal::ImageFsAvailable, "imagefs.available"),
    (Signal::ImageFsInodesFree, "imagefs.inodesFree"),
    (Signal::ContainerFsAvailable, "containerfs.available"),
    (Signal::ContainerFsInodesFree, "containerfs.inodesFree"),
    (Signal::PidAvailable, "pid.available"),
];

impl Signal {
    /// Returns the name that a kubelet configuration uses, such as `memory.available`.
    #[must_use]
    pub fn name(self) -> &'static str {
        NAMES.iter().find(|(signal, _)| *signal == self).map_or("", |(_, name)| name)
    }

    /// Returns the name of the resource to reclaim.
    #[must_use]
    pub fn resource(self) -> &'static str {
        match self {
            Self::MemoryAvailable | Self::AllocatableMemoryAvailable => "memory",
            Self::NodeFsAvailable | Self::ImageFsAvailable | Self::ContainerFsAvailable => EPHEMERAL_STORAGE,
            Self::NodeFsInodesFree | Self::ImageFsInodesFree | Self::ContainerFsInodesFree => "inodes",
            Self::PidAvailable => "pids",
        }
    }

    /// Returns the node condition that the signal sets.
    #[must_use]
    pub fn condition(self) -> &'static str {
        match self {
            Self::MemoryAvailable | Self::AllocatableMemoryAvailable => "MemoryPressure",
            Self::PidAvailable => "PIDPressure",
            _ => "DiskPressure",
        }
    }

    /// Returns whether the signal measures a file system.
    #[must_use]
    pub fn is_disk(self) -> bool {
        self.condition() == "DiskPressure"
    }

    pub(super) fn text(self, amount: u64) -> String {
        let format = match self.resource() {
            "memory" | EPHEMERAL_STORAGE => Format::BinarySi,
            _ => Format::DecimalSi,
        };
        Quantity::from_units(i64::try_from(amount).unwrap_or(i64::MAX), format).to_string()
    }
}

impl FromStr for Signal {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let found = NAMES.iter().find(|(_, name)| *name == text);
        found.map(|(signal, _)| *signal).ok_or_else(|| PolicyError::Signal(text.to_owned()))
    }
}

impl fmt::Display for Signal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(self.name())
    }
}

/// An amount of a signal's resource, written as `100Mi` or `7.5%`.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Amount {
    /// Bytes, inodes or PIDs.
    Units(u64),
    /// A share of the capacity.
    Share {
        /// 10,000 is one percent.
        millionths: u32,
        /// The cap in bytes, inodes or PIDs. Only defaults have one.
        units_max: u64,
    },
}

impl Amount {
    /// Returns the amount in the unit of `capacity`.
    #[must_use]
    pub fn of(self, capacity: u64) -> u64 {
        match self {
            Self::Units(units) => units,
            Self::Share { millionths, units_max } => {
                let share = u128::from(capacity) * u128::from(millionths) / u128::from(WHOLE);
                u64::try_from(share).unwrap_or(u64::MAX).min(units_max)
            }
        }
    }

    /// Returns whether a threshold of this amount is turned off, which `100%` does as well as `0%`.
    pub(super) fn is_off(self) -> bool {
        matches!(self, Self::Units(0) | Self::Share { millionths: 0 | WHOLE, .. })
    }
}

impl FromStr for Amount {
    type Err = PolicyError;

    fn from_str(text: &str) -> Result<Self, PolicyError> {
        let amount = match text.strip_suffix('%') {
            Some(number) => {
                number.parse::<f64>().ok().filter(|percent| (0.0..=100.0).contains(percent)).map(|percent| {
                    Self::Share { millionths: (percent * f64::from(WHOLE / 100)).round() as u32, units_max: u64::MAX }
                })
            }
            None => Quantity::parse(text).ok().and_then(|units| u64::try_from(units.value()).ok()).map(Self::Units),
        };
        amount.ok_or_else(|| PolicyError::Amount(text.to_owned()))
    }
}

impl fmt::Display for Amount {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Units(units) => f.write_str(&Signal::MemoryAvailable.text(*units)),
            Self::Share { millionths, .. } => write!(f, "{}%", f64::from(*millionths) / f64::from(WHOLE / 100)),
        }
    }
}

/// When a node is under pressure, and how it evicts pods then.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct EvictionPolicy {
    /// A pod is evicted at once when less than this is available.
    pub hard: BTreeMap<Signal, Amount>,
    /// A pod is evicted when less than this has been available for the signal's grace period.
    pub soft: BTreeMap<Signal, Amount>,
    /// The grace period of each soft threshold.
    pub soft_grace: BTreeMap<Signal, Duration>,
    /// Once reclaiming has begun, it continues until this much more than the threshold is available.
    pub minimum_reclaim: BTreeMap<Signal, Amount>,
    /// The longest termination grace period in a soft eviction. If it is negative, the pod's own applies.
    pub pod_grace_seconds_max: i64,
    /// How long a pressure condition stays set after the pressure ends.
    pub pressure_transition: Duration,
}

impl Default for EvictionPolicy {
    /// Upstream's thresholds with caps for large disks, and one for PIDs.
    fn default() -> Self {
        let share = |Threshold { percent, units_max }| Amount::Share { millionths: percent * (WHOLE / 100), units_max };
        let hard = [
            (Signal::MemoryAvailable, Amount::Units(100 << 20)),
            (Signal::NodeFsAvailable, share(thresholds::NODE_FS_AVAILABLE)),
            (Signal::NodeFsInodesFree, share(thresholds::INODES_FREE)),
            (Signal::ImageFsAvailable, share(thresholds::IMAGE_FS_AVAILABLE)),
            (Signal::ImageFsInodesFree, share(thresholds::INODES_FREE)),
            (Signal::PidAvailable, share(Threshold { percent: 5, units_max: u64::MAX })),
        ];
        Self {
            hard: hard.into(),
            soft: BTreeMap::new(),
            soft_grace: BTreeMap::new(),
            minimum_reclaim: BTreeMap::new(),
            pod_grace_seconds_max: 0,
            pressure_transition: Duration::from_secs(300),
        }
    }
}

impl EvictionPolicy {
    /// Parses thresholds such as `memory.available<1Gi,nodefs.available<10%`. `=` may stand for `<`.
    pub fn parse_thresholds(text: &str) -> Result<BTreeMap<Signal, Amount>, PolicyError> {
        parse_list(text, str::parse)
    }

    /// Parses minimum reclaims such as `nodefs.available=1Gi`.
    pub fn parse_reclaims(text: &str) -> Result<BTreeMap<Signal, Amount>, PolicyError> {
        parse_list(text, str::parse)
    }

    /// Parses grace periods such as `memory.available=1m30s`.
    pub fn parse_grace_periods(text: &str) -> Result<BTreeMap<Signal, Duration>, PolicyError> {
        parse_list(text, |text| {
            coracle_api_meta::duration::parse_setting(text).ok_or_else(|| PolicyError::Duration(text.to_owned()))
        })
    }

    /// Fails if a soft threshold has no grace period.
    pub fn validate(&self) -> Result<(), PolicyError> {
        let mut soft = self.soft.iter().filter(|(_, amount)| !amount.is_off());
        let missing = soft.find(|(signal, _)| !self.soft_grace.contains_key(signal));
        missing.map_or(Ok(()), |(signal, _)| Err(PolicyError::NoGracePeriod(*signal)))
    }

    /// Returns how much of `capacity` the signal's hard threshold keeps from being allocatable.
    #[must_use]
    pub fn withheld(&self, signal: Signal, capacity: u64) -> u64 {
        self.hard.get(&signal).filter(|amount| !amount.is_off()).map_or(0, |amount| amount.of(capacity))
    }
}

fn parse_list<T>(text: &str, value: fn(&str) -> Result<T, PolicyError>) -> Result<BTreeMap<Signal, T>, PolicyError> {
    let items = text.split(',').map(str::trim).filter(|item| !item.is_empty()).map(|item| {
        let (signal, text) = item.split_once(['<', '=']).ok_or_else(|| PolicyError::Item(item.to_owned()))?;
        Ok((signal.trim().parse()?, value(text.trim())?))
    });
    items.collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_thresholds() {
        for (text, expected) in [
            ("", ""),
            ("nodefs.available<7.5%, memory.available=1024Mi", "memory.available<1Gi nodefs.available<7.5%"),
            ("disk<1", "unsupported eviction signal disk"),
            ("pid.available>1", r#""pid.available>1" is neither SIGNAL<VALUE nor SIGNAL=VALUE"#),
        ] {
            let found = match EvictionPolicy::parse_thresholds(text) {
                Ok(all) => {
                    all.iter().map(|(signal, amount)| format!("{signal}<{amount}")).collect::<Vec<_>>().join(" ")
                }
                Err(error) => error.to_string(),
            };
            assert_eq!(found, expected);
        }
        for bad in ["101%", "-1%", "NaN%", "-1Mi", "much", ""] {
            assert_eq!(bad.parse::<Amount>(), Err(PolicyError::Amount(bad.to_owned())));
        }
    }

    #[test]
    fn soft_thresholds_need_a_grace_period() {
        let soft = EvictionPolicy::parse_thresholds("memory.available<1Gi").expect("valid");
        let mut policy = EvictionPolicy { soft, ..EvictionPolicy::default() };
        assert_eq!(policy.validate(), Err(PolicyError::NoGracePeriod(Signal::MemoryAvailable)));
        policy.soft_grace = EvictionPolicy::parse_grace_periods("memory.available=1m30s").expect("valid");
        assert_eq!((policy.validate(), policy.soft_grace[&Signal::MemoryAvailable].as_secs()), (Ok(()), 90));
        assert!(EvictionPolicy::parse_grace_periods("memory.available=-1s").is_err());
    }

    #[test]
    fn only_default_shares_are_capped() {
        let mut policy = EvictionPolicy::default();
        let withheld = |policy: &EvictionPolicy, gib: u64| policy.withheld(Signal::NodeFsAvailable, gib << 30) >> 30;
        assert_eq!([withheld(&policy, 10), withheld(&policy, 1000)], [1, 2]);
        for (text, expected) in [("nodefs.available<10%", 100), ("nodefs.available<100%", 0)] {
            policy.hard = EvictionPolicy::parse_thresholds(text).expect("valid");
            assert_eq!(withheld(&policy, 1000), expected);
        }
    }
}
