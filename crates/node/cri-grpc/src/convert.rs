//! Conversions between the messages and the types of `coracle-cri`. Those of requests validate them.

pub mod container;
pub mod sandbox;
pub mod security;
pub mod state;
pub mod stats;

use coracle_cri::{Error, Result};
use coracle_grpc::{Code, Status};

pub fn error_to_status(error: Error) -> Status {
    let code = match error {
        Error::NotFound(_) => Code::NotFound,
        Error::AlreadyExists(_) => Code::AlreadyExists,
        Error::InvalidArgument(_) => Code::InvalidArgument,
        Error::FailedPrecondition(_) => Code::FailedPrecondition,
        Error::DeadlineExceeded(_) => Code::DeadlineExceeded,
        Error::ResourceExhausted(_) => Code::ResourceExhausted,
        Error::PermissionDenied(_) => Code::PermissionDenied,
        Error::Unavailable(_) => Code::Unavailable,
        Error::Unimplemented(_) => Code::Unimplemented,
        Error::Internal(_) => Code::Unknown,
    };
    Status::new(code, error.to_string())
}

pub fn status_to_error(status: &Status) -> Error {
    let message = coracle_grpc::describe(status);
    // Only a failure of the connection has a source.
    if std::error::Error::source(status).is_some() {
        return Error::Unavailable(format!("lost the connection to the container runtime: {message}"));
    }
    match status.code() {
        Code::NotFound => Error::NotFound(message),
        Code::AlreadyExists => Error::AlreadyExists(message),
        Code::InvalidArgument => Error::InvalidArgument(message),
        Code::FailedPrecondition => Error::FailedPrecondition(message),
        Code::DeadlineExceeded => Error::DeadlineExceeded(message),
        Code::ResourceExhausted => Error::ResourceExhausted(message),
        Code::PermissionDenied | Code::Unauthenticated => Error::PermissionDenied(message),
        Code::Unavailable | Code::Cancelled => Error::Unavailable(message),
        Code::Unimplemented => Error::Unimplemented(message),
        _ => Error::Internal(message),
    }
}

/// Returns the number of an enumeration's value. `all` lists the values in the order of their numbers.
fn number_of<T: PartialEq>(all: &[T], value: &T) -> i32 {
    all.iter().position(|other| other == value).and_then(|index| i32::try_from(index).ok()).unwrap_or_default()
}

fn value_of<T: Copy>(all: &[T], number: i32, field: &str) -> Result<T> {
    let found = usize::try_from(number).ok().and_then(|index| all.get(index));
    found.copied().ok_or_else(|| out_of_range(field, number))
}

/// Converts a number to a narrower type.
pub fn narrow<T: TryFrom<i64>>(number: impl Into<i64>, field: &str) -> Result<T> {
    let number = number.into();
    T::try_from(number).map_err(|_| out_of_range(field, number))
}

fn out_of_range(field: &str, number: impl std::fmt::Display) -> Error {
    Error::InvalidArgument(format!("{field}: {number} is out of range"))
}

pub fn required<T>(value: Option<T>, field: &str) -> Result<T> {
    value.ok_or_else(|| Error::InvalidArgument(format!("{field} is required")))
}

fn non_empty(text: String) -> Option<String> {
    Some(text).filter(|text| !text.is_empty())
}

#[cfg(test)]
mod tests {
    use coracle_cri::*;
    use prost::Message;

    use super::{container, sandbox};
    use crate::messages as m;

    fn over_the_wire<M: Message + Default>(message: &M) -> M {
        M::decode(message.encode_to_vec().as_slice()).expect("a message")
    }

    fn user_namespace() -> NamespaceOptions {
        let range = vec![IdMapping { host_id: 65536, container_id: 0, length: 65536 }];
        let user = Some(UserNamespace { uids: range.clone(), gids: range });
        NamespaceOptions { ipc: NamespaceMode::Node, user, ..NamespaceOptions::default() }
    }

    fn pod() -> PodSandboxConfig {
        let metadata = PodSandboxMetadata { name: "a".into(), uid: "u".into(), namespace: "n".into(), attempt: 2 };
        let mut config = PodSandboxConfig { metadata, ..PodSandboxConfig::default() };
        config.dns_config = Some(DnsConfig { servers: vec!["10.0.0.1".into()], ..DnsConfig::default() });
        let port = PortMapping { protocol: Protocol::Udp, container_port: 53, host_port: 5353, host_ip: "::1".into() };
        config.port_mappings = vec![port];
        config.linux.external_cgroup = true;
        config.linux.security_context.namespaces = user_namespace();
        config.linux.security_context.run_as_user = Some(0);
        config.linux.security_context.selinux = Some(selinux_options());
        config
    }

    fn selinux_options() -> coracle_cri::SeLinuxOptions {
        coracle_cri::SeLinuxOptions { user: "u".into(), role: "r".into(), kind: "t".into(), level: "s0:c1,c2".into() }
    }

    #[test]
    fn configurations_round_trip() {
        assert_eq!(sandbox::decode_config(over_the_wire(&sandbox::encode_config(&pod()))), Ok(pod()));

        let mut config = ContainerConfig::with_envs([("A".into(), "é".into()), ("B".into(), vec![0xe4])]);
        (config.metadata.name, config.image) = ("c".into(), "sha256:1".into());
        config.cdi_devices = vec!["example.com/gpu=0".into()];
        let image = Some("sha256:2".to_owned());
        config.mounts =
            vec![Mount { readonly: true, propagation: MountPropagation::Bidirectional, image, ..Mount::default() }];
        config.mounts[0].selinux_relabel = true;
        config.linux.resources.cpuset_cpus = "1-2".into();
        config.linux.resources.hugepage_limits = vec![("2MB".into(), 4 << 20)];
        let context = &mut config.linux.security_context;
        (context.namespaces, context.supplemental_groups_strict) = (user_namespace(), true);
        context.seccomp = SecurityProfile::Localhost("/profile.json".into());
        context.apparmor = Some(SecurityProfile::RuntimeDefault);
        context.selinux = Some(selinux_options());
        for signal in ["SIGABRT", "SIGXFSZ", "SIGRTMIN", "SIGRTMIN+15", "SIGRTMAX-14", "SIGRTMAX"] {
            config.stop_signal = Some(signal.to_owned());
            let encoded = over_the_wire(&container::encode_config(&config, &pod()));
            assert_eq!(encoded.mounts[0].uid_mappings.len(), 1, "volumes are mapped like the pod");
            assert_eq!(container::decode_config(encoded).as_ref(), Ok(&config));
        }
        assert_eq!(["SIGTERM", "SIGRTMAX-14", "SIGRTMAX"].map(container::encode_signal), [23, 51, 65]);
    }

    #[test]
    fn invalid_and_unsupported_requests_are_rejected() {
        let error = |change: fn(&mut m::PodSandboxConfig)| {
            let mut config = sandbox::encode_config(&pod());
            change(&mut config);
            sandbox::decode_config(config).expect_err("invalid").to_string()
        };
        assert_eq!(error(|config| config.metadata = None), "config.metadata is required");
        assert_eq!(error(|config| config.port_mappings[0].host_port = 70_000), "host_port: 70000 is out of range");
        assert_eq!(error(|config| config.port_mappings[0].protocol = 3), "protocol: 3 is out of range");
        let slice = error(|config| config.linux.get_or_insert_default().cgroup_parent = "/a.slice".into());
        assert!(slice.contains("cgroupfs driver"), "{slice}");
        let swap = m::LinuxContainerResources { memory_swap_limit_in_bytes: 9, ..Default::default() };
        assert!(container::decode_limits(swap).is_err());
    }

    /// The kubelet tears nothing down after `Unavailable`, so no other failure may look like it, nor the reverse.
    #[test]
    fn errors_keep_their_kind_across_the_wire() {
        use coracle_grpc::{Code, Status};

        use super::{error_to_status, status_to_error};

        let kinds: [fn(String) -> Error; 10] = [
            Error::NotFound,
            Error::AlreadyExists,
            Error::InvalidArgument,
            Error::FailedPrecondition,
            Error::DeadlineExceeded,
            Error::ResourceExhausted,
            Error::PermissionDenied,
            Error::Unavailable,
            Error::Unimplemented,
            Error::Internal,
        ];
        for kind in kinds {
            assert_eq!(status_to_error(&error_to_status(kind("why".into()))), kind("why".into()));
        }
        let of_code = |code| status_to_error(&Status::new(code, "why"));
        assert_eq!(of_code(Code::Cancelled), Error::Unavailable("why".into()));
        assert_eq!(of_code(Code::Unauthenticated), Error::PermissionDenied("why".into()));
        assert_eq!(of_code(Code::Aborted), Error::Internal("why".into()));
        let broken = Status::from_error(Box::new(std::io::Error::from(std::io::ErrorKind::BrokenPipe)));
        assert!(matches!(status_to_error(&broken), Error::Unavailable(_)));
    }

    #[test]
    fn what_a_kubelet_sends_for_nothing_means_nothing() {
        let mut message = sandbox::encode_config(&pod());
        message.dns_config = Some(m::DnsConfig::default());
        message.port_mappings.push(m::PortMapping { container_port: 80, ..Default::default() });
        let config = sandbox::decode_config(message).expect("valid");
        assert_eq!((config.dns_config, config.port_mappings), (None, pod().port_mappings));
    }
}
