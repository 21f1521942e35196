//! `--feature-gates`: the features that a Kubernetes version enables by default are enabled, if Coracle has them. The
//! flag accepts only values that describe this.

use coracle_api_meta::version::Support;
use coracle_api_meta::{Gate, KubeVersion};

/// Validates a flag value such as `Name=true,Other=false`. `version` is `None` if no flag names one.
pub fn check(text: &str, version: Option<KubeVersion>) -> Result<(), String> {
    for entry in text.split(',').map(str::trim).filter(|entry| !entry.is_empty()) {
        let Some((name, value)) = entry.split_once('=') else {
            return Err(format!("--feature-gates: missing bool value for {entry}"));
        };
        let requested = match value.trim() {
            "1" | "t" | "T" | "true" | "TRUE" | "True" => true,
            "0" | "f" | "F" | "false" | "FALSE" | "False" => false,
            other => return Err(format!("--feature-gates: invalid value of {name}={other}, use true or false")),
        };
        let Err(error) = check_gate(name.trim(), requested, version.unwrap_or_default()) else { continue };

        // The flags are checked before the store is open, and an existing cluster must start with the flags that it has.
        let earlier = KubeVersion::UNRECORDED;
        if version.is_some() || check_gate(name.trim(), requested, earlier).is_err() {
            return Err(error);
        }
        let default = KubeVersion::DEFAULT;
        complain!(
            "coracle: warning: --feature-gates {entry} holds only for a cluster of Kubernetes {earlier}; \
             it has no effect on a new cluster, which has {default}"
        );
    }
    Ok(())
}

fn check_gate(name: &str, requested: bool, version: KubeVersion) -> Result<(), String> {
    let (is_on, support) = match Gate::named(name) {
        Some(gate) => (version.state(gate), gate.support()),
        None => (matches!(name, "AllAlpha" | "AllBeta").then_some(false), Support::Default),
    };
    let unsupported = |reason: &str| Err(format!("--feature-gates {name}={requested} is not supported: {reason}"));
    match (is_on, support) {
        (None, _) | (_, Support::Ungated) => Err(format!("--feature-gates: unrecognized feature gate: {name}")),
        (_, Support::Absent) if requested => unsupported("Coracle does not have this feature"),
        (Some(is_on), Support::Default) if is_on != requested => {
            unsupported(&format!("the gate is fixed at its {version} default, {is_on}"))
        }
        (Some(is_on), Support::Either) if is_on != requested => {
            let remedy = "if the feature has a setting of its own, use that";
            complain!("coracle: warning: --feature-gates {name}={requested} has no effect: {remedy}");
            Ok(())
        }
        _ => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn absent_features_can_only_be_disabled() {
        assert_eq!(check("NodeLogQuery=false", None), Ok(()));
        assert!(check("NodeLogQuery=true", None).is_err_and(|error| error.contains("does not have")));
    }

    #[test]
    fn defaults_may_be_said() {
        let check = |text| check(text, None);
        assert_eq!(check("InPlacePodVerticalScaling=true, EventedPLEG=false,AllAlpha=false"), Ok(()));
        assert_eq!(
            check("EventedPLEG=true"),
            Err("--feature-gates EventedPLEG=true is not supported: the gate is fixed at its 1.37 default, false"
                .to_owned())
        );
        assert_eq!(check("Nothing=true"), Err("--feature-gates: unrecognized feature gate: Nothing".to_owned()));
        assert_eq!(check("MetricsV1=false"), Err("--feature-gates: unrecognized feature gate: MetricsV1".to_owned()));
        assert_eq!(check("AllBeta"), Err("--feature-gates: missing bool value for AllBeta".to_owned()));
    }

    #[test]
    fn defaults_are_those_of_the_version() {
        let accepts = |text, version: &str| check(text, version.parse().ok()).is_ok();
        assert!(accepts("ClusterTrustBundle=true", "1.37") && !accepts("ClusterTrustBundle=true", "1.36"));
        assert!(accepts("ImageVolume=false", "1.34") && !accepts("ImageVolume=false", "1.35"));
        assert!(!accepts("NodeDeclaredFeatures=false", "1.34"));
        assert!(accepts("HPAScaleToZero=false", "") && !accepts("HPAScaleToZero=false", "1.37"));
    }
}
