//! Converts the configuration of a container.

use coracle_cri::{
    ContainerConfig, ContainerMetadata, Device, Error, LinuxContainerConfig, LinuxContainerResources, Mount,
    MountPropagation, PodSandboxConfig, Result, UserNamespace,
};

use super::{non_empty, number_of, out_of_range, required, security, value_of};
use crate::messages as m;

const PROPAGATIONS: [MountPropagation; 3] =
    [MountPropagation::Private, MountPropagation::HostToContainer, MountPropagation::Bidirectional];
/// The start of the enumeration `Signal`, from 1. The real-time signals follow.
const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV STKFLT STOP \
                       SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN";

fn signal_names() -> impl Iterator<Item = (i32, String)> {
    let named = SIGNALS.split(' ').map(|name| format!("SIG{name}"));
    let lower = (1..=15).map(|offset| format!("SIGRTMIN+{offset}"));
    let upper = (1..=14).rev().map(|offset| format!("SIGRTMAX-{offset}"));
    (1..).zip(named.chain(lower).chain(upper).chain(["SIGRTMAX".to_owned()]))
}

/// Returns 0, the runtime's default, for an unknown name.
pub fn encode_signal(name: &str) -> i32 {
    signal_names().find(|(_, other)| other == name).map_or(0, |(number, _)| number)
}

pub fn decode_signal(number: i32) -> Option<String> {
    signal_names().find(|(other, _)| *other == number).map(|(_, name)| name)
}

pub fn image_spec(image: &str) -> m::ImageSpec {
    m::ImageSpec { image: image.to_owned(), user_specified_image: String::new() }
}

pub fn encode_metadata(metadata: &ContainerMetadata) -> m::ContainerMetadata {
    m::ContainerMetadata { name: metadata.name.clone(), attempt: metadata.attempt }
}

pub fn decode_metadata(metadata: Option<m::ContainerMetadata>) -> ContainerMetadata {
    let m::ContainerMetadata { name, attempt } = metadata.unwrap_or_default();
    ContainerMetadata { name, attempt }
}

pub fn encode_config(config: &ContainerConfig, sandbox: &PodSandboxConfig) -> m::ContainerConfig {
    let config = config.clone();
    let user = sandbox.linux.security_context.namespaces.user.as_ref();
    let device =
        |Device { container_path, host_path, permissions }| m::Device { container_path, host_path, permissions };
    let variable = |(key, text): (String, String)| {
        let value = config.binary_envs.get(&key).cloned().unwrap_or_else(|| text.into_bytes());
        m::KeyValue { key, value }
    };
    m::ContainerConfig {
        metadata: Some(encode_metadata(&config.metadata)),
        image: Some(m::ImageSpec { image: config.image, user_specified_image: config.user_specified_image }),
        command: config.command,
        args: config.args,
        working_dir: config.working_dir,
        envs: config.envs.into_iter().map(variable).collect(),
        mounts: config.mounts.into_iter().map(|mount| encode_mount(mount, user)).collect(),
        devices: config.devices.into_iter().map(device).collect(),
        labels: config.labels,
        annotations: config.annotations,
        log_path: config.log_path,
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: Some(m::LinuxContainerConfig {
            resources: Some(encode_resources(&config.linux.resources)),
            security_context: Some(security::encode_container(&config.linux.security_context, user)),
        }),
        cdi_devices: config.cdi_devices.into_iter().map(|name| m::CdiDevice { name }).collect(),
        stop_signal: config.stop_signal.as_deref().map_or(0, encode_signal),
    }
}

pub fn decode_config(config: m::ContainerConfig) -> Result<ContainerConfig> {
    let metadata = required(config.metadata.filter(|metadata| !metadata.name.is_empty()), "config.metadata.name")?;
    let image = required(config.image.filter(|image| !image.image.is_empty()), "config.image")?;
    let linux = config.linux.unwrap_or_default();
    let variables = config.envs.into_iter().map(|m::KeyValue { key, value }| (key, value));
    let ContainerConfig { envs, binary_envs, .. } = ContainerConfig::with_envs(variables);
    let device =
        |m::Device { container_path, host_path, permissions }| Device { container_path, host_path, permissions };
    Ok(ContainerConfig {
        metadata: decode_metadata(Some(metadata)),
        image: image.image,
        user_specified_image: image.user_specified_image,
        command: config.command,
        args: config.args,
        working_dir: config.working_dir,
        envs,
        binary_envs,
        mounts: config.mounts.into_iter().map(decode_mount).collect::<Result<_>>()?,
        devices: config.devices.into_iter().map(device).collect(),
        cdi_devices: config.cdi_devices.into_iter().map(|device| device.name).collect(),
        labels: config.labels,
        annotations: config.annotations,
        log_path: config.log_path,
        stdin: config.stdin,
        stdin_once: config.stdin_once,
        tty: config.tty,
        linux: LinuxContainerConfig {
            resources: decode_limits(linux.resources.unwrap_or_default())?,
            security_context: security::decode_container(linux.security_context.unwrap_or_default())?,
        },
        stop_signal: match config.stop_signal {
            0 => None,
            number => Some(decode_signal(number).ok_or_else(|| out_of_range("stop_signal", number))?),
        },
    })
}

pub fn encode_mount(mount: Mount, user: Option<&UserNamespace>) -> m::Mount {
    m::Mount {
        readonly: mount.readonly || mount.image.is_some(),
        container_path: mount.container_path,
        host_path: mount.host_path,
        propagation: number_of(&PROPAGATIONS, &mount.propagation),
        uid_mappings: user.map(|user| security::encode_mappings(&user.uids)).unwrap_or_default(),
        gid_mappings: user.map(|user| security::encode_mappings(&user.gids)).unwrap_or_default(),
        recursive_read_only: mount.recursive_read_only,
        image: mount.image.as_deref().map(image_spec),
        image_sub_path: mount.image_sub_path,
        selinux_relabel: mount.selinux_relabel,
    }
}

pub fn decode_mount(mount: m::Mount) -> Result<Mount> {
    let propagation = value_of(&PROPAGATIONS, mount.propagation, "propagation")?;
    if mount.recursive_read_only && !(mount.readonly && propagation == MountPropagation::Private) {
        let path = mount.container_path;
        let message =
            format!("the recursive read-only mount at {path:?} must be read-only and have private propagation");
        return Err(Error::InvalidArgument(message));
    }
    Ok(Mount {
        container_path: mount.container_path,
        host_path: mount.host_path,
        readonly: mount.readonly,
        recursive_read_only: mount.recursive_read_only,
        propagation,
        image: mount.image.and_then(|image| non_empty(image.image)),
        image_sub_path: mount.image_sub_path,
        selinux_relabel: mount.selinux_relabel,
        must_exist: false,
    })
}

pub fn encode_resources(resources: &LinuxContainerResources) -> m::LinuxContainerResources {
    let hugepages = resources.hugepage_limits.iter().cloned();
    m::LinuxContainerResources {
        cpu_period: i64::try_from(resources.cpu_period).unwrap_or(i64::MAX),
        cpu_quota: resources.cpu_quota,
        cpu_shares: i64::try_from(resources.cpu_shares).unwrap_or(i64::MAX),
        memory_limit_in_bytes: resources.memory_limit,
        oom_score_adj: resources.oom_score_adj.into(),
        cpuset_cpus: resources.cpuset_cpus.clone(),
        cpuset_mems: resources.cpuset_mems.clone(),
        hugepage_limits: hugepages.map(|(page_size, limit)| m::HugepageLimit { page_size, limit }).collect(),
        unified: resources.unified.clone(),
        memory_swap_limit_in_bytes: 0,
    }
}

/// Decodes limits that are to be enforced.
pub fn decode_limits(mut resources: m::LinuxContainerResources) -> Result<LinuxContainerResources> {
    if ![0, resources.memory_limit_in_bytes].contains(&resources.memory_swap_limit_in_bytes) {
        let message = "memory_swap_limit_in_bytes must equal the memory limit: this runtime gives containers no swap";
        return Err(Error::Unimplemented(message.to_owned()));
    }
    if !(-1000..=1000).contains(&resources.oom_score_adj) {
        return Err(out_of_range("oom_score_adj", resources.oom_score_adj));
    }
    // The kubelet lists every page size, also without the controller. None is a container's default.
    resources.hugepage_limits.retain(|limit| limit.limit > 0);
    Ok(decode_resources(resources))
}

pub fn decode_resources(resources: m::LinuxContainerResources) -> LinuxContainerResources {
    LinuxContainerResources {
        cpu_period: u64::try_from(resources.cpu_period).unwrap_or_default(),
        cpu_quota: resources.cpu_quota,
        cpu_shares: u64::try_from(resources.cpu_shares).unwrap_or_default(),
        memory_limit: resources.memory_limit_in_bytes,
        oom_score_adj: i32::try_from(resources.oom_score_adj).unwrap_or_default(),
        cpuset_cpus: resources.cpuset_cpus,
        cpuset_mems: resources.cpuset_mems,
        pids_limit: 0,
        hugepage_limits: resources.hugepage_limits.into_iter().map(|limit| (limit.page_size, limit.limit)).collect(),
        unified: resources.unified,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_container_needs_a_name_an_image_and_valid_values() {
        let decode = |change: fn(&mut m::ContainerConfig)| {
            let metadata = Some(m::ContainerMetadata { name: "c".into(), attempt: 0 });
            let mut config = m::ContainerConfig { metadata, image: Some(image_spec("i")), ..Default::default() };
            change(&mut config);
            decode_config(config).map(|config| config.stop_signal).map_err(|error| error.to_string())
        };
        assert_eq!(decode(|_| {}), Ok(None));
        assert_eq!(decode(|it| it.stop_signal = 65), Ok(Some("SIGRTMAX".to_owned())));
        let cases: [(fn(&mut m::ContainerConfig), &str); 3] = [
            (|it| it.metadata = Some(m::ContainerMetadata::default()), "config.metadata.name is required"),
            (|it| it.image = Some(image_spec("")), "config.image is required"),
            (|it| it.stop_signal = 66, "stop_signal: 66 is out of range"),
        ];
        for (change, expected) in cases {
            assert_eq!(decode(change), Err(expected.to_owned()));
        }
    }

    #[test]
    fn a_recursive_read_only_mount_must_be_read_only_and_private() {
        for (readonly, propagation, is_valid) in
            [(true, 0, true), (false, 0, false), (true, 1, false), (true, 2, false)]
        {
            let mount = m::Mount { recursive_read_only: true, readonly, propagation, ..Default::default() };
            assert_eq!(decode_mount(mount).is_ok(), is_valid, "{readonly} {propagation}");
        }
    }

    #[test]
    fn an_image_volume_is_always_read_only() {
        let is_read_only = |image| encode_mount(Mount { image, ..Mount::default() }, None).readonly;
        assert_eq!([is_read_only(None), is_read_only(Some("sha256:1".to_owned()))], [false, true]);
    }

    #[test]
    fn limits_allow_no_swap_and_omit_unused_page_sizes() {
        for (swap, oom_score_adj, is_valid) in [
            (0, 0, true),
            (100, -1000, true),
            (100, 1000, true),
            (200, 0, false),
            (-1, 0, false),
            (0, 1001, false),
            (0, 1 << 32, false),
        ] {
            let limits = m::LinuxContainerResources {
                memory_limit_in_bytes: 100,
                memory_swap_limit_in_bytes: swap,
                oom_score_adj,
                ..Default::default()
            };
            assert_eq!(decode_limits(limits).is_ok(), is_valid, "{swap} {oom_score_adj}");
        }
        let pages =
            [("1GB", 0), ("2MB", 4 << 20)].map(|(size, limit)| m::HugepageLimit { page_size: size.into(), limit });
        let limits = decode_limits(m::LinuxContainerResources { hugepage_limits: pages.into(), ..Default::default() });
        assert_eq!(limits.expect("valid").hugepage_limits, [("2MB".to_owned(), 4 << 20)]);
    }
}
