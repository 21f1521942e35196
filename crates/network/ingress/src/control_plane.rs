//! The writes that a node may not make: the IngressClass, status addresses, and access to TLS Secrets.

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::sync::Arc;
use std::time::Duration;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::Node;
use coracle_api_types::k8s_openapi::api::networking::v1::{Ingress, IngressClass};
use coracle_api_types::k8s_openapi::api::rbac::v1::{Role, RoleBinding};
use coracle_client::{Api, Client, DeleteParams, Informer, ListParams, Patch, PatchParams, Result};
use coracle_json::{Value, json};
use coracle_tasks::warn_limited;
use tokio_util::sync::CancellationToken;

use crate::class;
use crate::node::Ingresses;

const RBAC: &str = "rbac.authorization.k8s.io";
/// The name of the Role and the RoleBinding in each namespace that has TLS Secrets in use.
const ROLE: &str = "coracle:ingress-tls";
const FIELD_MANAGER: &str = "coracle-ingress";
const RETRY_DELAY: Duration = Duration::from_secs(2);

/// Creates the IngressClass, unless one of its name exists.
pub async fn enable(client: &Client) -> Result<()> {
    let (api, all) = (Api::<IngressClass>::all(client), ListParams::default());
    let classes = api.list(&all).await?.items;
    if classes.iter().any(|class| class.name() == class::NAME) {
        return Ok(());
    }
    let is_default = class::may_be_default(&classes, &Api::<Ingress>::all(client).list(&all).await?.items);
    let mut object = manifest::<IngressClass>(class::NAME);
    object["metadata"]["annotations"] = json!({(class::DEFAULT_ANNOTATION): is_default.to_string()});
    object["spec"] = json!({"controller": class::CONTROLLER});
    apply(&api, class::NAME, object).await
}

/// Removes status addresses, access to Secrets and the IngressClass, without which nodes serve nothing.
pub async fn disable(client: &Client) -> Result<()> {
    let api = Api::<IngressClass>::all(client);
    sync_roles(client, &[]).await?;
    let Some(class) = api.get_opt(class::NAME).await?.filter(class::is_built_in) else { return Ok(()) };
    let ingresses = Api::<Ingress>::all(client).list(&ListParams::default()).await?.items;
    for ingress in class::select(Some(&class), ingresses.into_iter().map(Arc::new).collect()) {
        write_status(client, &ingress, &[]).await?;
    }
    delete(&api, class::NAME).await
}

/// Maintains status addresses and Roles until the future is dropped. `serves` selects the nodes whose proxy is up.
pub async fn run(client: Client, nodes: Informer<Node>, serves: fn(&Node) -> bool) {
    let stop = CancellationToken::new();
    let _stop_informers = stop.clone().drop_guard();
    let mut ingresses = Ingresses::start(&client, &stop);
    tokio::join!(ingresses.wait_synced(), nodes.wait_synced());
    let mut node_changes = nodes.subscribe();
    let current_addresses = || {
        let addresses = nodes.list().into_iter().filter(|node| serves(node)).filter_map(|node| address_of(&node));
        Vec::from_iter(addresses.collect::<BTreeSet<_>>())
    };
    let mut published = HashMap::new();
    loop {
        let (served, addresses) = (ingresses.served(), current_addresses());
        let roles = sync_roles(&client, &served).await;
        let statuses = sync_statuses(&client, &ingresses.all.list(), &served, &addresses, &mut published).await;
        if let Err(error) = roles.and(statuses) {
            if !error.is_conflict() {
                warn_limited!(%error, "failed to update the status or the Roles of Ingresses");
            }
            tokio::time::sleep(RETRY_DELAY).await;
            continue;
        }
        while !tokio::select! {
            () = ingresses.changed() => true,
            _ = node_changes.next(), if !served.is_empty() => current_addresses() != addresses,
        } {}
    }
}

fn address_of(node: &Node) -> Option<String> {
    let addresses = node.status.as_ref()?.addresses.as_ref()?;
    let of_type = |type_: &str| addresses.iter().find(|address| address.type_ == type_);
    Some(of_type("ExternalIP").or_else(|| of_type("InternalIP"))?.address.clone())
}

fn has_addresses(ingress: &Ingress, addresses: &[String]) -> bool {
    class::status_addresses(ingress).iter().map(|entry| entry.ip.as_ref()).eq(addresses.iter().map(Some))
}

/// `published` holds the addresses written to each UID. They are withdrawn from an Ingress that leaves the class, unless
/// its new controller has replaced them.
async fn sync_statuses(
    client: &Client,
    all: &[Arc<Ingress>],
    served: &[Arc<Ingress>],
    addresses: &[String],
    published: &mut HashMap<String, Vec<String>>,
) -> Result<()> {
    let served: BTreeSet<&str> = served.iter().map(|ingress| ingress.uid()).collect();
    let (mut previous, mut result) = (std::mem::take(published), Ok(()));
    for ingress in all {
        let old = previous.remove(ingress.uid());
        let new = match &old {
            _ if served.contains(ingress.uid()) => addresses,
            Some(old) if !old.is_empty() && has_addresses(ingress, old) => &[],
            _ => continue,
        };
        let written = write_status(client, ingress, new).await;
        published
            .insert(ingress.uid().to_owned(), if written.is_ok() { new.to_vec() } else { old.unwrap_or_default() });
        result = result.and(written);
    }
    result
}

async fn write_status(client: &Client, ingress: &Ingress, addresses: &[String]) -> Result<()> {
    if has_addresses(ingress, addresses) {
        return Ok(());
    }
    let entries: Vec<Value> = addresses.iter().map(|ip| json!({"ip": ip})).collect();
    let patch = Patch::Merge(json!({"metadata": {"resourceVersion": ingress.resource_version()},
        "status": {"loadBalancer": {"ingress": entries}}}));
    let api = Api::<Ingress>::namespaced(client, ingress.namespace());
    ignore_gone(api.patch_status(ingress.name(), &patch, &PatchParams::default()).await.map(drop))
}

/// Lets nodes read exactly the Secrets that the Ingresses name.
async fn sync_roles(client: &Client, ingresses: &[Arc<Ingress>]) -> Result<()> {
    // No set is empty: a rule without names would cover all Secrets.
    let mut secrets = BTreeMap::<&str, BTreeSet<&str>>::new();
    for ingress in ingresses {
        for name in class::secret_names(ingress) {
            secrets.entry(ingress.namespace()).or_default().insert(name);
        }
    }
    let params = ListParams::default().fields(&format!("metadata.name={ROLE}"));
    let mut result = Ok(());
    for role in Api::<Role>::all(client).list(&params).await?.items {
        let granted = role.rules.iter().flatten().flat_map(|rule| rule.resource_names.iter().flatten());
        match secrets.get(role.namespace()) {
            None => result = result.and(revoke(client, role.namespace()).await),
            Some(names) if granted.map(String::as_str).eq(names.iter().copied()) => {
                drop(secrets.remove(role.namespace()))
            }
            Some(_) => {}
        }
    }
    for (namespace, names) in secrets {
        result = result.and(grant(client, namespace, Vec::from_iter(names)).await);
    }
    result
}

/// The Role is written last, here and in [`revoke`], because it is what [`sync_roles`] compares.
async fn grant(client: &Client, namespace: &str, secrets: Vec<&str>) -> Result<()> {
    let (mut binding, mut role) = (manifest::<RoleBinding>(ROLE), manifest::<Role>(ROLE));
    binding["roleRef"] = json!({"apiGroup": RBAC, "kind": "Role", "name": ROLE});
    binding["subjects"] = json!([{"apiGroup": RBAC, "kind": "Group", "name": "system:nodes"}]);
    role["rules"] =
        json!([{"apiGroups": [""], "resources": ["secrets"], "resourceNames": secrets, "verbs": ["list", "watch"]}]);
    apply(&Api::<RoleBinding>::namespaced(client, namespace), ROLE, binding).await?;
    apply(&Api::<Role>::namespaced(client, namespace), ROLE, role).await
}

async fn revoke(client: &Client, namespace: &str) -> Result<()> {
    delete(&Api::<RoleBinding>::namespaced(client, namespace), ROLE).await?;
    delete(&Api::<Role>::namespaced(client, namespace), ROLE).await
}

fn manifest<K: Object>(name: &str) -> Value {
    json!({"apiVersion": K::API_VERSION, "kind": K::KIND, "metadata": {"name": name}})
}

async fn apply<K: Object>(api: &Api<K>, name: &str, object: Value) -> Result<()> {
    ignore_gone(api.patch(name, &Patch::Apply(object), &PatchParams::apply(FIELD_MANAGER)).await.map(drop))
}

async fn delete<K: Object>(api: &Api<K>, name: &str) -> Result<()> {
    ignore_gone(api.delete(name, &DeleteParams::default()).await)
}

fn ignore_gone(result: Result<()>) -> Result<()> {
    result.or_else(|error| if error.is_not_found() || error.is_namespace_terminating() { Ok(()) } else { Err(error) })
}
