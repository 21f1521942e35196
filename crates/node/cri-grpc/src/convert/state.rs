//! Converts the status of the runtime and of its sandboxes, containers and images.

use coracle_cri::{
    ContainerState, ContainerStatus, Image, LinuxContainerUser, PodSandboxStatus, RuntimeFeatures, RuntimeHandler,
    RuntimeStatus, SandboxState,
};

use super::{container, non_empty, number_of, sandbox, security, value_of};
use crate::messages as m;

const SANDBOX_STATES: [SandboxState; 2] = [SandboxState::Ready, SandboxState::NotReady];
const CONTAINER_STATES: [ContainerState; 4] =
    [ContainerState::Created, ContainerState::Running, ContainerState::Exited, ContainerState::Unknown];
const RUNTIME_READY: &str = "RuntimeReady";
const NETWORK_READY: &str = "NetworkReady";

pub fn encode_runtime(status: RuntimeStatus) -> m::StatusResponse {
    let condition = |kind: &str, reason: &str, result: Result<(), String>| m::RuntimeCondition {
        kind: kind.to_owned(),
        status: result.is_ok(),
        reason: if result.is_ok() { String::new() } else { reason.to_owned() },
        message: result.err().unwrap_or_default(),
    };
    let conditions = vec![
        condition(RUNTIME_READY, "RuntimeNotReady", status.runtime_ready),
        condition(NETWORK_READY, "NetworkPluginNotReady", status.network_ready),
    ];
    let handlers = status.handlers.into_iter().map(|RuntimeHandler { name, features }| {
        let RuntimeFeatures { recursive_read_only_mounts, user_namespaces } = features;
        m::RuntimeHandler {
            name,
            features: Some(m::RuntimeHandlerFeatures { recursive_read_only_mounts, user_namespaces }),
        }
    });
    m::StatusResponse {
        status: Some(m::RuntimeStatus { conditions }),
        runtime_handlers: handlers.collect(),
        features: Some(m::RuntimeFeatures { supplemental_groups_policy: status.supplemental_groups_policy }),
    }
}

pub fn decode_runtime(response: m::StatusResponse) -> RuntimeStatus {
    let conditions = response.status.unwrap_or_default().conditions;
    let condition = |kind: &str| match conditions.iter().find(|condition| condition.kind == kind) {
        Some(condition) if condition.status => Ok(()),
        // The kubelet's message has this prefix already.
        Some(condition) => Err(condition.message.trim_start_matches("Network plugin returns error: ").to_owned()),
        None => Err(format!("the runtime reports no condition {kind}")),
    };
    let handlers = response.runtime_handlers.into_iter().map(|m::RuntimeHandler { name, features }| {
        let m::RuntimeHandlerFeatures { recursive_read_only_mounts, user_namespaces } = features.unwrap_or_default();
        RuntimeHandler { name, features: RuntimeFeatures { recursive_read_only_mounts, user_namespaces } }
    });
    let mut handlers: Vec<RuntimeHandler> = handlers.collect();
    // containerd lists them in random order, which would look like a change of the Node.
    handlers.sort_by(|a, b| a.name.cmp(&b.name));
    RuntimeStatus {
        runtime_ready: condition(RUNTIME_READY),
        network_ready: condition(NETWORK_READY),
        handlers,
        supplemental_groups_policy: response.features.is_some_and(|features| features.supplemental_groups_policy),
    }
}

pub fn encode_sandbox_item(status: PodSandboxStatus) -> m::PodSandbox {
    m::PodSandbox {
        metadata: Some(sandbox::encode_metadata(&status.metadata)),
        id: status.id,
        state: number_of(&SANDBOX_STATES, &status.state),
        created_at: status.created_at,
        labels: status.labels,
        annotations: status.annotations,
        runtime_handler: status.runtime_handler,
    }
}

pub fn encode_sandbox(mut status: PodSandboxStatus) -> m::PodSandboxStatus {
    let mut ips = std::mem::take(&mut status.ips).into_iter();
    let ip = ips.next().unwrap_or_default();
    let network = Some(m::PodSandboxNetworkStatus { ip, additional_ips: ips.map(|ip| m::PodIp { ip }).collect() });
    let namespaces = Some(m::Namespace { options: Some(security::encode_namespaces(&status.namespaces)) });
    let m::PodSandbox { id, metadata, state, created_at, labels, annotations, runtime_handler } =
        encode_sandbox_item(status);
    let linux = Some(m::LinuxPodSandboxStatus { namespaces });
    m::PodSandboxStatus { id, metadata, state, created_at, network, linux, labels, annotations, runtime_handler }
}

pub fn decode_sandbox_state(state: i32) -> SandboxState {
    value_of(&SANDBOX_STATES, state, "state").unwrap_or(SandboxState::NotReady)
}

pub fn decode_sandbox(status: m::PodSandboxStatus) -> PodSandboxStatus {
    let network = status.network.unwrap_or_default();
    let ips = [network.ip].into_iter().chain(network.additional_ips.into_iter().map(|ip| ip.ip));
    let options = status.linux.and_then(|linux| linux.namespaces?.options);
    PodSandboxStatus {
        id: status.id,
        metadata: sandbox::decode_metadata(status.metadata),
        state: decode_sandbox_state(status.state),
        created_at: status.created_at,
        ips: ips.filter_map(non_empty).collect(),
        labels: status.labels,
        annotations: status.annotations,
        runtime_handler: status.runtime_handler,
        namespaces: security::decode_namespaces(options).unwrap_or_default(),
    }
}

pub fn encode_container_item(status: ContainerStatus) -> m::Container {
    m::Container {
        metadata: Some(container::encode_metadata(&status.metadata)),
        id: status.id,
        pod_sandbox_id: status.sandbox_id,
        image: Some(m::ImageSpec { image: status.image_id.clone(), user_specified_image: status.image }),
        image_ref: status.image_ref,
        state: number_of(&CONTAINER_STATES, &status.state),
        created_at: status.created_at,
        labels: status.labels,
        annotations: status.annotations,
        image_id: status.image_id,
    }
}

pub fn encode_container(status: ContainerStatus) -> m::ContainerStatus {
    let user = status.user.map(|LinuxContainerUser { uid, gid, supplemental_groups }| m::ContainerUser {
        linux: Some(m::LinuxContainerUser { uid, gid, supplemental_groups }),
    });
    m::ContainerStatus {
        metadata: Some(container::encode_metadata(&status.metadata)),
        id: status.id,
        state: number_of(&CONTAINER_STATES, &status.state),
        created_at: status.created_at,
        started_at: status.started_at,
        finished_at: status.finished_at,
        exit_code: status.exit_code,
        image: Some(m::ImageSpec { image: status.image.clone(), user_specified_image: status.image }),
        image_ref: status.image_ref,
        reason: status.reason,
        message: status.message,
        labels: status.labels,
        annotations: status.annotations,
        mounts: status.mounts.into_iter().map(|mount| container::encode_mount(mount, None)).collect(),
        log_path: status.log_path,
        resources: Some(m::ContainerResources { linux: Some(container::encode_resources(&status.resources)) }),
        image_id: status.image_id,
        user,
        stop_signal: container::encode_signal(&status.stop_signal),
    }
}

pub fn decode_container_state(state: i32) -> ContainerState {
    value_of(&CONTAINER_STATES, state, "state").unwrap_or(ContainerState::Unknown)
}

pub fn decode_container(status: m::ContainerStatus, sandbox_id: String) -> ContainerStatus {
    let image = status.image.unwrap_or_default();
    let resources = status.resources.and_then(|resources| resources.linux).unwrap_or_default();
    let user = status.user.and_then(|user| user.linux);
    ContainerStatus {
        id: status.id,
        sandbox_id,
        metadata: container::decode_metadata(status.metadata),
        state: decode_container_state(status.state),
        created_at: status.created_at,
        started_at: status.started_at,
        finished_at: status.finished_at,
        exit_code: status.exit_code,
        signal: 0,
        reason: status.reason,
        message: status.message,
        image: non_empty(image.user_specified_image).unwrap_or(image.image),
        image_id: non_empty(status.image_id).unwrap_or_else(|| status.image_ref.clone()),
        image_ref: status.image_ref,
        labels: status.labels,
        annotations: status.annotations,
        mounts: status.mounts.into_iter().filter_map(|mount| container::decode_mount(mount).ok()).collect(),
        log_path: status.log_path,
        resources: container::decode_resources(resources),
        user: user.map(|m::LinuxContainerUser { uid, gid, supplemental_groups }| LinuxContainerUser {
            uid,
            gid,
            supplemental_groups,
        }),
        stop_signal: container::decode_signal(status.stop_signal).unwrap_or_default(),
        pid: None,
    }
}

pub fn encode_image(image: Image) -> m::Image {
    let Image { id, repo_tags, repo_digests, size, uid, username, pinned } = image;
    let spec = Some(container::image_spec(&id));
    m::Image { id, repo_tags, repo_digests, size, uid: security::encode_id(uid), username, spec, pinned }
}

pub fn decode_image(image: m::Image) -> Image {
    let m::Image { id, repo_tags, repo_digests, size, uid, username, pinned, .. } = image;
    Image { id, repo_tags, repo_digests, size, uid: uid.map(|uid| uid.value), username, pinned }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_runtime_is_ready_only_if_it_says_so() {
        let silent = decode_runtime(m::StatusResponse::default());
        assert_eq!(silent.runtime_ready, Err("the runtime reports no condition RuntimeReady".to_owned()));
        let network_ready = Err("Network plugin returns error: no configuration".to_owned());
        let status = decode_runtime(encode_runtime(RuntimeStatus { runtime_ready: Ok(()), network_ready, ..silent }));
        assert_eq!((status.runtime_ready, status.network_ready), (Ok(()), Err("no configuration".to_owned())));
    }

    #[test]
    fn the_order_of_handlers_does_not_matter() {
        let handlers = ["runc", "", "crun"].map(|name| m::RuntimeHandler { name: name.into(), features: None });
        let status = decode_runtime(m::StatusResponse { runtime_handlers: handlers.into(), ..Default::default() });
        assert_eq!(status.handlers.iter().map(|handler| &handler.name).collect::<Vec<_>>(), ["", "crun", "runc"]);
    }

    #[test]
    fn states_have_the_numbers_of_the_cri_and_unknown_ones_are_not_healthy() {
        use ContainerState::{Created, Exited, Running, Unknown};
        use SandboxState::{NotReady, Ready};

        assert_eq!(
            [0, 1, 2, 3, 4, -1].map(decode_container_state),
            [Created, Running, Exited, Unknown, Unknown, Unknown]
        );
        assert_eq!([0, 1, 2, -1].map(decode_sandbox_state), [Ready, NotReady, NotReady, NotReady]);
    }

    #[test]
    fn the_primary_address_stays_first() {
        for ips in [vec![], vec!["192.0.2.1"], vec!["2001:db8::1", "192.0.2.1"]] {
            let mut status = decode_sandbox(m::PodSandboxStatus::default());
            status.ips = ips.iter().map(ToString::to_string).collect();
            let message = encode_sandbox(status);
            assert_eq!(message.network.as_ref().expect("a network").ip, ips.first().copied().unwrap_or_default());
            assert_eq!(decode_sandbox(message).ips, ips);
        }
    }

    #[test]
    fn fields_that_older_runtimes_lack_have_fallbacks() {
        let names = |user_specified_image: &str, image_id: &str| {
            let image =
                Some(m::ImageSpec { image: "resolved".into(), user_specified_image: user_specified_image.into() });
            let message =
                m::ContainerStatus { image, image_ref: "ref".into(), image_id: image_id.into(), ..Default::default() };
            let status = decode_container(message, String::new());
            [status.image, status.image_id]
        };
        assert_eq!(names("app:1", "id"), ["app:1", "id"]);
        assert_eq!(names("", ""), ["resolved", "ref"]);
    }
}
