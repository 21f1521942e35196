//! A pod's bandwidth annotations. Source: `pkg/util/bandwidth`.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;

use coracle_api_meta::Quantity;

use crate::Error;

pub(crate) const INGRESS: &str = "kubernetes.io/ingress-bandwidth";
pub(crate) const EGRESS: &str = "kubernetes.io/egress-bandwidth";
const BITS_PER_SECOND: RangeInclusive<u64> = 1_000..=1_000_000_000_000_000;

/// The limits of the traffic to and from a pod, in bits per second.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub(crate) struct Bandwidth {
    pub(crate) ingress: Option<u64>,
    pub(crate) egress: Option<u64>,
}

impl Bandwidth {
    pub(crate) fn of(annotations: &BTreeMap<String, String>) -> Result<Bandwidth, Error> {
        let limit = |key: &'static str| {
            let Some(value) = annotations.get(key) else { return Ok(None) };
            let rate = Quantity::parse(value).ok().and_then(|quantity| u64::try_from(quantity.value()).ok());
            let rate = rate.filter(|rate| BITS_PER_SECOND.contains(rate));
            rate.map(Some).ok_or_else(|| Error::InvalidBandwidth { key, value: value.clone() })
        };
        Ok(Bandwidth { ingress: limit(INGRESS)?, egress: limit(EGRESS)? })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn parses_quantities_within_the_limits() {
        let of = |value: &str| Bandwidth::of(&[(EGRESS.to_owned(), value.to_owned())].into()).ok();
        assert_eq!(of("10M"), Some(Bandwidth { ingress: None, egress: Some(10_000_000) }));
        assert_eq!(["999", "-1M", "2P", "fast", ""].map(of), [None; 5]);
    }
}
