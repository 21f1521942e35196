//! Arithmetic on ranges of addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};

use coracle_nft::Family;
use ipnet::IpNet;

/// The first and the last address, as numbers.
pub(crate) type Range = (u128, u128);

pub(crate) fn number(address: IpAddr) -> u128 {
    match address {
        IpAddr::V4(v4) => u32::from(v4).into(),
        IpAddr::V6(v6) => v6.into(),
    }
}

pub(crate) fn address(family: Family, number: u128) -> IpAddr {
    match family {
        Family::Ip => Ipv4Addr::from(number as u32).into(),
        Family::Ip6 => Ipv6Addr::from(number).into(),
    }
}

pub(crate) fn of_net(net: &IpNet) -> Range {
    (number(net.network()), number(net.broadcast()))
}

/// Sorts the ranges and joins those that overlap or touch.
pub(crate) fn merge(mut ranges: Vec<Range>) -> Vec<Range> {
    ranges.sort();
    let mut merged: Vec<Range> = Vec::new();
    for (first, last) in ranges {
        match merged.last_mut() {
            Some((_, end)) if first <= end.saturating_add(1) => *end = last.max(*end),
            _ => merged.push((first, last)),
        }
    }
    merged
}

/// The addresses of `net` that are in none of `except`.
pub(crate) fn subtract(net: &IpNet, except: &[IpNet]) -> Vec<Range> {
    let (mut next, last) = of_net(net);
    let mut remaining = Vec::new();
    for (hole_first, hole_last) in merge(except.iter().map(of_net).collect()) {
        if hole_first > last || hole_last < next {
            continue;
        }
        if hole_first > next {
            remaining.push((next, hole_first - 1));
        }
        if hole_last >= last {
            return remaining;
        }
        next = hole_last + 1;
    }
    remaining.push((next, last));
    remaining
}
