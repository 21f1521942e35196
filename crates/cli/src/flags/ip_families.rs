//! The IP families of a cluster: flags that name one range per family, and the settings of the second family.

use anyhow::{Context as _, Result, bail, ensure};
use coracle_bootstrap::{ClusterSettings, SecondaryFamily};
use ipnet::IpNet;

#[derive(Debug, Clone, Copy, PartialEq, Eq, clap::ValueEnum)]
pub enum IpFamily {
    #[value(name = "IPv4")]
    Ipv4,
    #[value(name = "IPv6")]
    Ipv6,
}

/// What the flags say about the families. The ranges are those of the second one.
#[derive(Debug, Default)]
pub struct Requested {
    pub families: Vec<IpFamily>,
    pub pod_cidr: Option<IpNet>,
    pub service_cidr: Option<IpNet>,
    pub cluster_cidr: Option<IpNet>,
}

/// Returns the range of the primary family, and that of the second.
pub fn pair(flag: &str, cidrs: &[IpNet]) -> Result<(IpNet, Option<IpNet>)> {
    match *cidrs {
        [only] => Ok((only, None)),
        [first, second] if first.addr().is_ipv4() != second.addr().is_ipv4() => Ok((first, Some(second))),
        _ => bail!("{flag} takes one range, or an IPv4 and an IPv6 range"),
    }
}

/// Checks a flag's `CIDR[,CIDR]`, and returns its second range.
pub fn secondary(flag: &str, text: Option<&str>) -> Result<Option<IpNet>> {
    let Some(text) = text else { return Ok(None) };
    let parse =
        |cidr| crate::flags::values::check_cidr(flag, cidr).and_then(|()| cidr.parse::<IpNet>().context("a CIDR"));
    Ok(pair(flag, &text.split(',').map(parse).collect::<Result<Vec<_>>>()?)?.1)
}

/// Returns the first range of a flag's `CIDR[,CIDR]`.
pub fn primary(text: &Option<String>) -> Option<&str> {
    text.as_deref()?.split(',').next()
}

impl Requested {
    pub fn validate(&self) -> Result<()> {
        match self.families.as_slice() {
            [_] => ensure!(!self.is_dual_stack(), "--ip-families names one family, but a flag has ranges of two"),
            [first, second] if first != second => {}
            [] => {}
            _ => bail!("--ip-families takes IPv4, IPv6, or each of them once"),
        }
        Ok(())
    }

    pub fn is_dual_stack(&self) -> bool {
        self.families.len() > 1 || self.pod_cidr.or(self.service_cidr).or(self.cluster_cidr).is_some()
    }

    /// Adds the second family to the settings, with the pod and service CIDR of `defaults` where no flag has one. A family
    /// that the cluster has started with cannot be changed.
    pub fn apply(&self, settings: &mut ClusterSettings, defaults: Option<[IpNet; 2]>) -> Result<()> {
        let primary = if settings.pod_cidr.contains(':') { IpFamily::Ipv6 } else { IpFamily::Ipv4 };
        ensure!(
            self.families.first().is_none_or(|first| *first == primary),
            "--ip-families must start with the family of the cluster's pod CIDR {}, which is the primary one",
            settings.pod_cidr
        );
        settings.secondary = settings.secondary.take().filter(|stored| stored.begun);
        if settings.secondary.is_some() {
            return self.check_unchanged(settings);
        }
        let Some([pods, services]) = defaults else { return Ok(()) };
        let first_node = self.cluster_cidr.map(coracle_instance::cluster_network::first_node_cidr).transpose()?;
        settings.secondary = Some(SecondaryFamily {
            pod_cidr: self.pod_cidr.or(first_node).unwrap_or(pods).to_string(),
            service_cidr: self.service_cidr.unwrap_or(services).to_string(),
            cluster_cidr: self.cluster_cidr.map(|cidr| cidr.to_string()),
            begun: false,
        });
        Ok(())
    }

    fn check_unchanged(&self, settings: &mut ClusterSettings) -> Result<()> {
        const REMEDY: &str = "omit the flag, or create a new cluster after `coracle reset`";
        ensure!(
            self.families.len() != 1,
            "--ip-families: the cluster is dual-stack and cannot lose a family: {REMEDY}"
        );
        // As for the primary family, the first `init` on a cluster of `up` may still choose the pod network.
        if let Some(stored) = settings.secondary.as_mut().filter(|_| settings.init.is_none()) {
            stored.cluster_cidr = stored.cluster_cidr.take().or(self.cluster_cidr.map(|cidr| cidr.to_string()));
        }
        let stored = settings.secondary.clone().unwrap_or_default();
        for (flag, requested, stored) in [
            ("--pod-cidr", self.pod_cidr, stored.pod_cidr.parse().ok()),
            ("--service-cidr", self.service_cidr, stored.service_cidr.parse().ok()),
            (
                "--pod-network-cidr",
                self.cluster_cidr,
                coracle_instance::cluster_network::secondary_cluster_cidr(settings)?,
            ),
        ] {
            if let Some((requested, stored)) = requested.zip(stored).filter(|(requested, stored)| requested != stored) {
                bail!("the cluster has {flag} {stored}, not {requested}: {REMEDY}");
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_second_family_is_fixed_once_the_cluster_has_started_with_it() -> Result<()> {
        let pod_cidr = "10.244.0.0/24".to_owned();
        let service_cidr = "10.96.0.0/16".to_owned();
        let mut settings = ClusterSettings { pod_cidr, service_cidr, ..ClusterSettings::default() };
        let defaults = Some(["fd00:1::/64".parse()?, "fd00:2::/112".parse()?]);
        let network = |cidr: &str| Requested { cluster_cidr: cidr.parse().ok(), ..Requested::default() };
        network("fd00:7::/48").apply(&mut settings, defaults)?;
        network("fd00:8::/48").apply(&mut settings, defaults)?;
        let stored = settings.secondary.as_mut().context("a second family")?;
        assert_eq!((stored.pod_cidr.as_str(), stored.service_cidr.as_str()), ("fd00:8::/64", "fd00:2::/112"));
        stored.begun = true;
        Requested::default().apply(&mut settings, None)?;
        for (requested, message) in [
            (network("fd00:9::/48"), "has --pod-network-cidr fd00:8::/48"),
            (Requested { families: vec![IpFamily::Ipv4], ..Requested::default() }, "cannot lose a family"),
            (Requested { families: vec![IpFamily::Ipv6, IpFamily::Ipv4], ..Requested::default() }, "must start with"),
        ] {
            let error = requested.apply(&mut settings, defaults).expect_err(message).to_string();
            assert!(error.contains(message), "{error}");
        }
        assert!(secondary("--pod-cidr", Some("10.1.0.0/24,10.2.0.0/24")).is_err());
        Ok(())
    }
}
