//! Probes the API server of this machine's kubeconfig, and this machine's kubelet.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use anyhow::{Context as _, Result};
use coracle_api_meta::Gvr;
use coracle_bootstrap::DataDir;
use coracle_client::{Client, ClientConfig, DynamicApi, Kubeconfig, ListParams, WriteParams};
use coracle_json::{Value, json};

use crate::facts::{Api, Kubelet, Machine, Objects, Probed, is_user_namespace, text};

const USER_AGENT: &str = "coracle-doctor";
const REQUEST_TIME_MAX: Duration = Duration::from_secs(30);
/// Each costs a dozen dry runs.
const PROBED_NAMESPACES_MAX: usize = 100;
const RBAC: &str = "rbac.authorization.k8s.io";

pub(crate) async fn probe_kubelet(machine: &Machine, data_dir: &DataDir) -> Kubelet {
    let Some(own) = machine.listeners.iter().find(|socket| Some(socket.port()) == machine.kubelet_port) else {
        let missing = Err("the kubelet's port was not found".to_owned());
        return Kubelet { anonymous: missing.clone(), unprivileged: missing };
    };
    let address =
        if own.ip().is_unspecified() { SocketAddr::new(Ipv4Addr::LOCALHOST.into(), own.port()) } else { *own };
    let anonymous = ClientConfig {
        server: format!("https://{address}"),
        ca_file: Some(data_dir.pki("ca.crt")),
        tls_server_name: Some(machine.node_name.clone()),
        ..ClientConfig::default()
    };
    let mut node = anonymous.clone();
    if machine.is_worker {
        node.client_cert_file = Some(data_dir.pki("kubelet-client-current.pem"));
        node.client_key_file = node.client_cert_file.clone();
    } else {
        let issued = coracle_bootstrap::issue_unprivileged(data_dir, USER_AGENT).ok();
        (node.client_cert_pem, node.client_key_pem) =
            issued.map(|own| (own.cert_pem.into_bytes(), own.key_pem.into_bytes())).unzip();
    }
    Kubelet { anonymous: status_with(anonymous, "/pods").await, unprivileged: status_with(node, "/pods").await }
}

pub(crate) async fn probe_api(data_dir: &DataDir, machine: &Machine) -> Result<Api> {
    let config = Kubeconfig::load(&data_dir.admin_kubeconfig())?.client_config(None, data_dir.root())?;
    let admin = Client::connect(config.clone(), USER_AGENT)?;
    bounded(admin.get("/version")).await.map_err(anyhow::Error::msg).context("reach the API server")?;
    let allows = async |user: &str, group: &str, attributes: Value| is_allowed(&admin, user, group, attributes).await;
    let own_status =
        json!({"verb": "patch", "resource": "nodes", "subresource": "status", "name": machine.node_name.as_str()});
    let by_rbac = |(allowed, reason): (bool, String)| allowed && reason.starts_with("RBAC");
    let controller = "system:serviceaccount:kube-system:replicaset-controller";
    let root_ca = bounded(admin.get_json("/api/v1/namespaces/kube-system/configmaps/kube-root-ca.crt")).await;
    let allows_stranger = allows(USER_AGENT, USER_AGENT, json!({"verb": "delete", "resource": "nodes"})).await;
    let node = allows(&format!("system:node:{}", machine.node_name), "system:nodes", own_status).await;
    let mut api = Api {
        anonymous: status_with(config.clone().with_credentials(ClientConfig::default()), "/version").await,
        profiles: status(&admin, "/debug/pprof/").await,
        kubelet: status(&admin, &format!("/api/v1/nodes/{}/proxy/healthz", machine.node_name)).await,
        has_node_authorizer: node
            .map(|found| found.0 && !by_rbac(found) && !allows_stranger.as_ref().is_ok_and(|found| found.0)),
        allows_stranger: allows_stranger.map(|(allowed, _)| allowed),
        has_rbac: allows("system:kube-scheduler", USER_AGENT, json!({"verb": "list", "resource": "nodes"}))
            .await
            .map(by_rbac),
        has_controller_accounts: allows(controller, USER_AGENT, json!({"verb": "create", "resource": "pods"}))
            .await
            .map(by_rbac),
        publishes_ca: root_ca.map(|map| Some(text(&map, "/data/ca.crt").as_bytes()) == config.ca_pem.as_deref()),
        secrets_provider: bounded(secrets_provider(&admin)).await,
        is_init: coracle_bootstrap::load_settings(data_dir)?.init.is_some(),
        objects: objects(&admin).await,
        admitted: BTreeMap::new(),
        probed: Default::default(),
    };
    let names =
        api.objects.iter().flat_map(|objects| &objects.namespaces).map(|namespace| text(namespace, "/metadata/name"));
    let names: Vec<String> = names.filter(|name| is_user_namespace(name)).map(str::to_owned).collect();
    for (index, namespace) in names.into_iter().enumerate() {
        match index < PROBED_NAMESPACES_MAX && probe_admission(&admin, &namespace, &mut api.admitted).await.is_ok() {
            true => api.probed.0.push(namespace),
            false => api.probed.1.push(namespace),
        }
    }
    Ok(api)
}

async fn secrets_provider(admin: &Client) -> coracle_client::Result<Option<String>> {
    match admin.get_json("/coracle/encryption").await {
        Err(error) if error.is_not_found() => Ok(None),
        response => Ok(response?["secrets"].as_str().map(str::to_owned)),
    }
}

async fn bounded<T>(request: impl Future<Output = coracle_client::Result<T>>) -> Probed<T> {
    let result = tokio::time::timeout(REQUEST_TIME_MAX, request).await.map_err(|_| "no response".to_owned())?;
    result.map_err(|error| error.with_causes())
}

/// Returns the status of the response. A server's failure is neither an admission nor a refusal.
async fn code<T>(request: impl Future<Output = coracle_client::Result<T>>) -> Probed<u16> {
    bounded(async {
        match request.await {
            Ok(_) => Ok(200),
            Err(error) => error.status().map(|status| status.code).filter(|code| *code < 500).ok_or(error),
        }
    })
    .await
}

async fn status(client: &Client, path: &str) -> Probed<u16> {
    code(client.get(path)).await
}

async fn status_with(config: ClientConfig, path: &str) -> Probed<u16> {
    status(&Client::connect(config, USER_AGENT).map_err(|error| error.with_causes())?, path).await
}

/// Returns the decision of a SubjectAccessReview, and its reason.
async fn is_allowed(admin: &Client, user: &str, group: &str, attributes: Value) -> Probed<(bool, String)> {
    let review = json!({"apiVersion": "authorization.k8s.io/v1", "kind": "SubjectAccessReview",
        "spec": {"user": user, "groups": [group], "resourceAttributes": attributes}});
    let path = "/apis/authorization.k8s.io/v1/subjectaccessreviews";
    let response =
        bounded(admin.call(http::Method::POST, path, "application/json", review.to_string().into_bytes())).await?;
    let response: Value = coracle_json::from_slice(&response).map_err(|error| error.to_string())?;
    Ok((response["status"]["allowed"].as_bool() == Some(true), text(&response, "/status/reason").to_owned()))
}

async fn objects(admin: &Client) -> Probed<Objects> {
    let all = async |group: &str, resource: &str| {
        bounded(DynamicApi::all(admin, &Gvr::new(group, "v1", resource)).list(&ListParams::default())).await
    };
    Ok(Objects {
        namespaces: all("", "namespaces").await?,
        roles: [all(RBAC, "clusterroles").await?, all(RBAC, "roles").await?].concat(),
        bindings: [all(RBAC, "clusterrolebindings").await?, all(RBAC, "rolebindings").await?].concat(),
        accounts: all("", "serviceaccounts").await?,
        pods: all("", "pods").await?,
        policies: all("networking.k8s.io", "networkpolicies").await?,
    })
}

/// Tries each privilege in a dry run, so that Pod Security, policies and webhooks all count. Fails if even a pod without
/// privileges is rejected, as by a quota.
async fn probe_admission(
    admin: &Client,
    namespace: &str,
    admitted: &mut BTreeMap<&'static str, Vec<String>>,
) -> Probed<()> {
    let pods = DynamicApi::namespaced(admin, &Gvr::new("", "v1", "pods"), namespace);
    let dry_run = WriteParams { dry_run: true, ..WriteParams::default() };
    let admits =
        async |pod: &Value| code(pods.create(pod.to_string().into_bytes(), &dry_run)).await.map(|code| code == 200);
    if !admits(&pod(json!({}), json!({}))).await? {
        return Err("a pod without privileges is rejected".to_owned());
    }
    for (id, pod) in privileged_pods() {
        if admits(&pod).await? {
            admitted.entry(id).or_default().push(namespace.to_owned());
        }
    }
    Ok(())
}

/// Returns a pod of the level `restricted`, with changes to its spec and to its container's security context.
fn pod(spec: Value, context: Value) -> Value {
    let mut pod = json!({"apiVersion": "v1", "kind": "Pod", "metadata": {"generateName": "coracle-doctor-"},
        "spec": {"containers": [{"name": "probe", "image": "probe", "securityContext": {
            "allowPrivilegeEscalation": false, "runAsNonRoot": true, "capabilities": {"drop": ["ALL"]},
            "seccompProfile": {"type": "RuntimeDefault"}}}]}});
    for (pointer, changes) in [("/spec", spec), ("/spec/containers/0/securityContext", context)] {
        if let (Some(Value::Object(fields)), Value::Object(changes)) = (pod.pointer_mut(pointer), changes) {
            fields.extend(changes);
        }
    }
    pod
}

fn privileged_pods() -> [(&'static str, Value); 11] {
    let with_spec = |spec| pod(spec, json!({}));
    let with_context = |context| pod(json!({}), context);
    let mut host_port = with_spec(json!({}));
    if let Some(container) = host_port.pointer_mut("/spec/containers/0") {
        container["ports"] = json!([{"containerPort": 8080, "hostPort": 8080}]);
    }
    [
        ("5.2.2", with_context(json!({"privileged": true, "allowPrivilegeEscalation": true}))),
        ("5.2.3", with_spec(json!({"hostPID": true}))),
        ("5.2.4", with_spec(json!({"hostIPC": true}))),
        ("5.2.5", with_spec(json!({"hostNetwork": true}))),
        ("5.2.6", with_context(json!({"allowPrivilegeEscalation": true}))),
        ("5.2.7", with_context(json!({"runAsNonRoot": false, "runAsUser": 0}))),
        ("5.2.8", with_context(json!({"capabilities": {"drop": ["ALL"], "add": ["NET_RAW"]}}))),
        ("5.2.9", with_context(json!({"capabilities": {"drop": ["ALL"], "add": ["CHOWN"]}}))),
        ("5.2.10", pod(json!({"hostNetwork": true}), json!({"windowsOptions": {"hostProcess": true}}))),
        ("5.2.11", with_spec(json!({"volumes": [{"name": "host", "hostPath": {"path": "/"}}]}))),
        ("5.2.12", host_port),
    ]
}
