//! Whether the host's GPUs and CDI specs can be used.

use coracle_cdi::{Gpus, Host, Problem};

use crate::{Check, Finding};

#[derive(Debug)]
pub(crate) struct Devices {
    gpus: Vec<Gpus>,
    invalid_specs: Vec<Problem>,
}

pub(crate) fn probe() -> Devices {
    let host = Host::real();
    Devices { gpus: host.gpus(), invalid_specs: host.invalid_specs(true) }
}

/// A host without a GPU gets no finding. Nothing here is an error, because the cluster works without its GPUs.
pub(crate) fn check(devices: &Devices) -> Vec<Finding> {
    let mut findings = Vec::from_iter(devices.gpus.iter().map(judge));
    let is_reported = |problem: &Problem| devices.gpus.iter().any(|gpus| gpus.problem.as_ref() == Some(problem));
    let others = devices.invalid_specs.iter().filter(|problem| !is_reported(problem));
    findings.extend(others.map(|problem| Check::Gpus.warning(problem.to_string())));
    findings
}

fn judge(gpus: &Gpus) -> Finding {
    match &gpus.problem {
        // Many machines have a GPU that only drives their display.
        Some(problem @ Problem::NoDriver(_)) => Check::Gpus.note(problem.to_string()),
        Some(Problem::MissingNode { path, can_be_created: true }) => {
            Check::Gpus.note(format!("{} is missing, and is created when the first container needs it", path.display()))
        }
        Some(problem) => Check::Gpus.warning(problem.to_string()),
        None => {
            let origin = gpus.file.as_ref().map_or_else(|| "the driver".to_owned(), |file| file.display().to_string());
            Check::Gpus.ok(format!("{} of {}, found through {origin}", gpus.devices.len(), gpus.vendor.kind))
        }
    }
}

#[cfg(test)]
mod tests {
    use coracle_cdi::{Gpu, NVIDIA};
    use expect_test::expect;

    use super::*;
    use crate::lines;

    #[test]
    fn says_what_is_missing() {
        let invalid = |name: &str| Problem::Spec { path: name.into(), reason: "unknown key a".to_owned() };
        let missing = |can_be_created| Problem::MissingNode { path: "/dev/nvidia-uvm".into(), can_be_created };
        let problems = [
            None,
            Some(Problem::NoDriver("NVIDIA")),
            Some(Problem::NotRebooted { loaded: "550.1".to_owned(), installed: "580.2".to_owned() }),
            Some(missing(true)),
            Some(missing(false)),
            Some(invalid("nvidia.yaml")),
        ];
        let devices = vec![Gpu { id: "nvidia0".to_owned(), name: "0".to_owned(), aliases: Vec::new() }];
        let gpus =
            problems.map(|problem| Gpus { vendor: NVIDIA, devices: devices.clone(), file: None, problem }).into();
        expect![[r#"
            ok      gpus       1 of nvidia.com/gpu, found through the driver
            note    gpus       the host has an NVIDIA GPU, but no driver for computing on it is loaded: install NVIDIA's driver and reboot
            warning gpus       NVIDIA's driver was changed without a reboot: the kernel module is 550.1 and the libraries are 580.2, so reboot
            note    gpus       /dev/nvidia-uvm is missing, and is created when the first container needs it
            warning gpus       /dev/nvidia-uvm is missing: run `nvidia-smi` and `nvidia-modprobe -u -c0` on the host
            warning gpus       the CDI spec nvidia.yaml cannot be used: unknown key a; generate it again, or delete it
            warning gpus       the CDI spec other.yaml cannot be used: unknown key a; generate it again, or delete it
        "#]]
        .assert_eq(&lines(check(&Devices { gpus, invalid_specs: vec![invalid("nvidia.yaml"), invalid("other.yaml")] })));
    }
}
