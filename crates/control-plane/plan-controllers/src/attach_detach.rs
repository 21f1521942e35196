//! Attaches a CSI volume to the nodes of its pods, and detaches it from the others.
//! Source: `pkg/controller/volume/attachdetach`.
//!
//! A kubelet mounts a volume only if its Node lists it in both `volumesInUse` and `volumesAttached`. A volume leaves
//! `volumesAttached` by a write that is conditional on the Node that was seen not to use it, and is detached after that.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::digest::{SHA256, digest};
use coracle_api_types::Object;
use coracle_api_types::node::is_ready;
use coracle_json::json;
use coracle_plan_core::{Action, EventKind, Plan, node, pod, time};
use data_encoding::HEXLOWER;
use jiff::Timestamp;
use k8s_openapi::api::core::v1::{AttachedVolume, Node, PersistentVolume, Pod};
use k8s_openapi::api::storage::v1::{VolumeAttachment, VolumeAttachmentSource, VolumeAttachmentSpec};

/// How long an unhealthy node may keep a volume that no pod needs. Source: `ReconcilerMaxWaitForUnmountDuration`.
const UNMOUNT_WAIT_MAX: Duration = Duration::from_secs(360);
const PREFIX: &str = "kubernetes.io/csi/";
const MANAGED: &str = "volumes.kubernetes.io/controller-managed-attach-detach";

/// Identifies a volume, for which there may be several PVs. It is displayed as in the status of a Node.
#[derive(Debug, Clone, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct VolumeId {
    /// The name of the CSI driver.
    pub driver: String,
    /// The driver's ID of the volume (`volumeHandle`).
    pub handle: String,
}

impl VolumeId {
    /// Returns `None` unless it is a CSI volume.
    #[must_use]
    pub fn of(volume: &PersistentVolume) -> Option<Self> {
        let source = volume.spec.as_ref()?.csi.as_ref()?;
        Some(Self { driver: source.driver.clone(), handle: source.volume_handle.clone() })
    }

    /// Returns the CSI volumes that a Node lists as attached or in use.
    pub fn on(node: &Node) -> impl Iterator<Item = Self> {
        let names = attached(node).iter().map(|volume| &volume.name).chain(in_use(node));
        let parts = names.filter_map(|name| name.strip_prefix(PREFIX)?.split_once('^'));
        parts.map(|(driver, handle)| Self { driver: driver.to_owned(), handle: handle.to_owned() })
    }

    /// Returns whether a PV stands for this volume.
    #[must_use]
    pub fn is(&self, volume: &PersistentVolume) -> bool {
        let source = volume.spec.as_ref().and_then(|spec| spec.csi.as_ref());
        source.is_some_and(|source| source.volume_handle == self.handle && source.driver == self.driver)
    }

    /// Returns the name of the volume's VolumeAttachment for a node.
    #[must_use]
    pub fn attachment_name(&self, node: &str) -> String {
        let hash = digest(&SHA256, format!("{}{}{node}", self.handle, self.driver).as_bytes());
        format!("csi-{}", HEXLOWER.encode(hash.as_ref()))
    }
}

impl std::fmt::Display for VolumeId {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(f, "{PREFIX}{}^{}", self.driver, self.handle)
    }
}

/// A pod whose PVC is bound to `volume`.
pub struct User {
    /// Its node needs the volume attached.
    pub pod: Arc<Pod>,
    /// The PV through which the pod uses the volume.
    pub volume: Arc<PersistentVolume>,
}

/// The state relevant to one volume.
pub struct View<'a> {
    /// The volume to plan for.
    pub id: &'a VolumeId,
    /// Empty if the driver needs no attachment.
    pub users: &'a [User],
    /// The VolumeAttachments of this volume.
    pub attachments: &'a [Arc<VolumeAttachment>],
    /// The Nodes, whose status says where the volume is attached and in use.
    pub nodes: &'a [Arc<Node>],
    /// Whether a node that is not ready loses a mounted volume after a while.
    pub detaches_on_timeout: bool,
}

/// Since when no pod needs the volume, by node.
pub type Unneeded = BTreeMap<String, Timestamp>;

/// Plans for one volume. `unneeded` is kept by the caller from one plan to the next.
pub fn plan(view: &View<'_>, unneeded: &mut Unneeded, now: Timestamp) -> Plan {
    let mut plan = Plan::nothing();
    let name = view.id.to_string();
    let mut needed: BTreeMap<&str, Vec<&User>> = BTreeMap::new();
    for user in view.users.iter().filter(|user| !has_terminated(&user.pod)) {
        if let Some(node) = find_node(view, pod::node_name(&user.pod)).filter(|node| node.annotation(MANAGED).is_some())
        {
            needed.entry(node.name()).or_default().push(user);
        }
    }
    let listing = view.nodes.iter().filter(|node| is_listed(node, &name)).map(|node| node.name());
    let mut holders: BTreeSet<&str> = view.attachments.iter().map(|found| found.spec.node_name.as_str()).collect();
    let surplus: BTreeSet<&str> = listing.chain(holders.clone()).filter(|node| !needed.contains_key(node)).collect();
    unneeded.retain(|node, _| surplus.contains(node.as_str()));
    for node in surplus {
        let mut detachment = Plan::nothing();
        detach(view, node, *unneeded.entry(node.to_owned()).or_insert(now), now, &mut detachment);
        plan.join(detachment);
    }
    for (&node, users) in &needed {
        let attachment = find_attachment(view, node);
        if let Some(node) = find_node(view, node) {
            let mut reports = Plan::nothing();
            report(view, node, attachment, users, &mut reports);
            plan.join(reports);
        }
        let Some(first) = users.first().filter(|_| attachment.is_none()) else { continue };
        if holders.is_empty() || allows_many_nodes(&first.volume) {
            plan.push_independent(Action::ensure(&new_attachment(view.id, node, &first.volume)));
            holders.insert(node);
            continue;
        }
        let others: Vec<&User> = holders.iter().filter_map(|node| needed.get(node)).flatten().copied().collect();
        for user in users {
            let message = format!("Multi-Attach error for volume {:?} {}", user.volume.name(), conflict(user, &others));
            plan.push_independent(Action::event(&*user.pod, EventKind::Warning, "FailedAttachVolume", message));
        }
    }
    plan
}

fn detach(view: &View<'_>, node_name: &str, since: Timestamp, now: Timestamp, plan: &mut Plan) {
    let node = find_node(view, node_name);
    let name = view.id.to_string();
    // A machine may still be running after its Node was deleted.
    let may_be_mounted = node.is_none_or(|node| in_use(node).contains(&name));
    let is_out_of_service =
        node.is_some_and(|node| node::taints(node).iter().any(|taint| taint.key == crate::pod_gc::OUT_OF_SERVICE));
    if may_be_mounted && !is_out_of_service {
        if node.is_some_and(is_ready) || !view.detaches_on_timeout {
            return;
        }
        if let Some(left) = time::left(since, UNMOUNT_WAIT_MAX, now) {
            return plan.requeue(left);
        }
        plan.because(
            format!("detach from {node_name} by force"),
            "the node is not ready and has not unmounted the volume",
        );
    }
    if let Some(node) = node.filter(|node| is_listed(node, &name)) {
        plan.push(set_listed(node, name, false));
    }
    if let Some(attachment) = find_attachment(view, node_name).filter(|attachment| !attachment.is_deleting()) {
        plan.push(Action::delete(attachment));
    }
}

/// Passes the state of an attachment on to its Node and its pods.
fn report(view: &View<'_>, node: &Node, attachment: Option<&VolumeAttachment>, users: &[&User], plan: &mut Plan) {
    let status = attachment.filter(|attachment| !attachment.is_deleting()).and_then(|found| found.status.as_ref());
    let is_attached = status.is_some_and(|status| status.attached);
    let name = view.id.to_string();
    let is_news = is_attached != is_listed(node, &name);
    if is_news {
        plan.push(set_listed(node, name, is_attached));
    }
    let error = status.and_then(|status| status.attach_error.as_ref()).filter(|_| !is_attached);
    for User { pod, volume } in users {
        let volume = volume.name();
        if let Some(error) = error {
            let driver = &view.id.driver;
            let reason = error.message.as_deref().unwrap_or_default();
            let message = format!("AttachVolume.Attach failed for volume {volume:?} : {reason} (CSI driver {driver})");
            plan.push(Action::event(&**pod, EventKind::Warning, "FailedAttachVolume", message));
        } else if is_news && is_attached {
            let message = format!("AttachVolume.Attach succeeded for volume {volume:?} ");
            plan.push(Action::event(&**pod, EventKind::Normal, "SuccessfulAttachVolume", message));
        }
    }
}

fn set_listed(node: &Node, name: String, is_listed: bool) -> Action {
    let mut list: Vec<AttachedVolume> = attached(node).iter().filter(|volume| volume.name != name).cloned().collect();
    list.extend(is_listed.then(|| AttachedVolume { name, device_path: String::new() }));
    let status = json!({"volumesAttached": Some(list).filter(|list| !list.is_empty())});
    Action::merge(node, "status", json!({"metadata": {"resourceVersion": node.resource_version()}, "status": status}))
}

fn new_attachment(id: &VolumeId, node: &str, volume: &PersistentVolume) -> VolumeAttachment {
    let source =
        VolumeAttachmentSource { persistent_volume_name: Some(volume.name().to_owned()), ..Default::default() };
    let spec = VolumeAttachmentSpec { attacher: id.driver.clone(), node_name: node.to_owned(), source };
    let mut attachment = VolumeAttachment { spec, ..VolumeAttachment::default() };
    attachment.metadata.name = Some(id.attachment_name(node));
    attachment
}

/// Says who has the volume, without naming the pods of other namespaces.
fn conflict(user: &User, others: &[&User]) -> String {
    let near = others.iter().filter(|other| other.pod.namespace() == user.pod.namespace());
    let near: Vec<&str> = near.map(|other| other.pod.name()).collect();
    match (near.join(", ").as_str(), others.len() - near.len()) {
        ("", 0) => "Volume is already exclusively attached to one node and can't be attached to another".to_owned(),
        ("", far) => format!("Volume is already used by {far} pod(s) in different namespaces"),
        (near, 0) => format!("Volume is already used by pod(s) {near}"),
        (near, far) => format!("Volume is already used by pod(s) {near} and {far} pod(s) in different namespaces"),
    }
}

/// Returns whether no container of the pod will run again. Source: `IsPodTerminated`.
#[must_use]
pub fn has_terminated(pod: &Pod) -> bool {
    let lists = pod.status.iter().flat_map(|status| {
        [&status.init_container_statuses, &status.container_statuses, &status.ephemeral_container_statuses]
    });
    let mut states = lists.flatten().flatten().filter_map(|status| status.state.as_ref());
    pod::is_finished(pod) || pod.is_deleting() && states.all(|state| state.running.is_none())
}

fn allows_many_nodes(volume: &PersistentVolume) -> bool {
    let mut modes = volume.spec.iter().flat_map(|spec| spec.access_modes.iter().flatten());
    modes.any(|mode| mode == "ReadWriteMany" || mode == "ReadOnlyMany")
}

fn find_node<'a>(view: &View<'a>, name: &str) -> Option<&'a Node> {
    view.nodes.iter().find(|node| node.name() == name).map(|node| &**node)
}

fn find_attachment<'a>(view: &View<'a>, node: &str) -> Option<&'a VolumeAttachment> {
    view.attachments.iter().find(|attachment| attachment.spec.node_name == node).map(|attachment| &**attachment)
}

fn is_listed(node: &Node, name: &str) -> bool {
    attached(node).iter().any(|volume| volume.name == name)
}

fn attached(node: &Node) -> &[AttachedVolume] {
    node.status.as_ref().and_then(|status| status.volumes_attached.as_deref()).unwrap_or_default()
}

fn in_use(node: &Node) -> &[String] {
    node.status.as_ref().and_then(|status| status.volumes_in_use.as_deref()).unwrap_or_default()
}

#[cfg(test)]
mod tests {
    use coracle_json::Value;

    use super::*;

    fn read<K: Object>(value: &Value) -> Arc<K> {
        Arc::new(K::from_value(value).expect("a valid object"))
    }

    /// Plans for the nodes `a` and `b`, `seconds` after `a` stopped needing the volume. `a` is described by words.
    fn check(mode: &str, pods_on: &[&str], a: &str, seconds: i64) -> String {
        let id = VolumeId { driver: "d".to_owned(), handle: "h".to_owned() };
        let has = |word: &str| a.split(' ').any(|other| other == word);
        let volume = read(&json!({"metadata": {"name": "pv"}, "spec": {"accessModes": [mode]}}));
        let user = |node: &&str| User {
            pod: read(
                &json!({"metadata": {"name": format!("on-{node}")}, "spec": {"nodeName": node, "containers": []}}),
            ),
            volume: Arc::clone(&volume),
        };
        let node = json!({
            "metadata": {"name": "a", "annotations": {MANAGED: "true"}},
            "spec": {"taints": has("tainted").then(|| json!([{"key": crate::pod_gc::OUT_OF_SERVICE, "effect": "NoExecute"}]))},
            "status": {
                "conditions": [{"type": "Ready", "status": if has("dead") { "Unknown" } else { "True" }}],
                "volumesAttached": has("listed").then(|| json!([{"name": id.to_string(), "devicePath": ""}])),
                "volumesInUse": has("mounted").then(|| [id.to_string()]),
            },
        });
        let mut nodes = vec![read(&json!({"metadata": {"name": "b", "annotations": {MANAGED: "true"}}}))];
        nodes.extend((!has("deleted")).then(|| read(&node)));
        let mut attachment = new_attachment(&id, "a", &volume).to_value();
        attachment["status"] = json!({"attached": true});
        let attachments: Vec<_> = has("attached").then(|| read(&attachment)).into_iter().collect();
        let users: Vec<User> = pods_on.iter().map(user).collect();
        let view = View {
            id: &id,
            users: &users,
            attachments: &attachments,
            nodes: &nodes,
            detaches_on_timeout: !has("unforced"),
        };
        let now = Timestamp::from_second(seconds).expect("a time");
        let plan = plan(&view, &mut [("a".to_owned(), Timestamp::UNIX_EPOCH)].into(), now);
        let describe = |action: &Action| match action {
            Action::Create { object, .. } => {
                format!("attach {}", object["spec"]["nodeName"].as_str().unwrap_or_default())
            }
            Action::Patch { target, .. } => format!("patch {}", target.key.name),
            Action::Event(event) => event.reason.clone(),
            _ => "detach".to_owned(),
        };
        let wait = plan.requeue_after.map(|wait| format!("wait {}", wait.as_secs()));
        plan.actions().iter().map(describe).chain(wait).collect::<Vec<_>>().join(", ")
    }

    #[test]
    fn attaches_to_one_node_and_detaches_only_what_is_unmounted() {
        let once = "ReadWriteOnce";
        let many = "ReadWriteMany";
        let cases: [(&str, &[&str], &str, i64, &str); 14] = [
            (once, &["a"], "", 0, "attach a"),
            (once, &["a", "b"], "", 0, "attach a, FailedAttachVolume"),
            (many, &["a", "b"], "", 0, "attach a, attach b"),
            (once, &["a"], "attached", 0, "patch a, SuccessfulAttachVolume"),
            (once, &["a"], "attached listed mounted", 0, ""),
            (once, &["a"], "listed mounted", 0, "patch a, attach a"),
            (once, &[], "attached listed", 0, "patch a, detach"),
            (once, &["b"], "attached listed mounted", 999, "FailedAttachVolume"),
            (once, &[], "attached listed mounted dead", 60, "wait 300"),
            (once, &[], "attached listed mounted dead", 361, "patch a, detach"),
            (once, &[], "attached listed mounted dead unforced", 361, ""),
            (once, &[], "attached listed mounted dead tainted", 0, "patch a, detach"),
            (once, &["a"], "attached deleted", 0, "wait 360"),
            (once, &["a"], "attached deleted", 361, "detach"),
        ];
        for case @ (mode, pods_on, a, seconds, expected) in cases {
            assert_eq!(check(mode, pods_on, a, seconds), expected, "{case:?}");
        }
    }
}
