//! Pods that wait for their volumes or devices between the choice of a node and their binding.

use coracle_plan_scheduler::plugins::dynamic_resources::DeviceWrite;
use coracle_plan_scheduler::plugins::volume_binding::VolumeAction;
use coracle_plan_scheduler::{Binding, Failure, Nomination, Planner, Write};

use super::devices::{self, claiming};
use super::planner::{bound, failed, planner};
use super::volumes::{class, local_volume, storage, user};
use super::*;

const SELECTED_NODE: &str = "volume.kubernetes.io/selected-node";

/// The PVC `x`.
fn claim(version: u32, annotations: &Value, volume: Option<&str>) -> ApiObject {
    let metadata = json!({"resourceVersion": version.to_string(), "annotations": annotations});
    let spec = json!({"storageClassName": "class", "volumeName": volume});
    storage("PersistentVolumeClaim", "x", &json!({"metadata": metadata, "spec": spec}))
}

fn bound_claim(volume: &str) -> ApiObject {
    claim(9, &json!({SELECTED_NODE: "a", "pv.kubernetes.io/bind-completed": "yes"}), Some(volume))
}

/// A PV that the PVC `x` has.
fn claimed_volume(node: &str) -> ApiObject {
    let spec = json!({"claimRef": {"namespace": "default", "name": "x", "uid": "x"}});
    local_volume("disk", "1Gi", node, &json!({"metadata": {"resourceVersion": "5"}, "spec": spec}))
}

/// Returns a planner in which `pod` waits on node `a` for the PVC `x`. Node `b` has joined since.
fn waiting(pod: &Arc<Pod>, others: &[ApiObject]) -> Planner {
    let own =
        [node("a", &json!({})).into(), class("driver", &json!({})), claim(1, &json!({}), None), pod.clone().into()];
    let mut planner = planner(Config::default(), &[own.as_slice(), others].concat());
    let mut binding = bound(planner.next(at(0)));
    assert!(binding.waits && binding.nominates);

    let [Write::Volume(action)] = binding.writes.as_mut_slice() else { panic!("{binding:?}") };
    match (action, claim(2, &json!({SELECTED_NODE: "a"}), None), claimed_volume("a")) {
        (VolumeAction::Provision { claim }, ApiObject::PersistentVolumeClaim(stored), _) => *claim = stored,
        (VolumeAction::Bind { volume, .. }, _, ApiObject::PersistentVolume(stored)) => *volume = stored,
        other => panic!("{other:?}"),
    }
    planner.wait(binding, at(0));
    planner.set(&node("b", &json!({})).into(), at(0));
    assert!(planner.next_waited(at(0)).is_none(), "objects from before the write do not end the wait");
    planner
}

fn outcome(planner: &mut Planner, second: i64) -> Result<Binding, Failure> {
    planner.next_waited(at(second)).expect("the end of a wait").outcome
}

#[test]
fn a_pod_is_bound_once_its_claim_and_its_volume_are_known() {
    for reversed in [false, true] {
        let mut planner = waiting(&user("p", "x"), &[]);
        let mut changes = [bound_claim("disk"), claimed_volume("a")];
        if reversed {
            changes.reverse();
        }
        planner.set(&changes[0], at(1));
        assert!(planner.next_waited(at(1)).is_none());

        planner.set(&changes[1], at(2));
        let binding = outcome(&mut planner, 2).expect("a binding");
        assert!(binding.node == "a" && binding.writes.is_empty() && !binding.waits && !binding.nominates);
        assert_eq!(planner.next_due(), None);
    }
}

#[test]
fn a_pod_is_scheduled_again_if_its_node_or_its_volume_does_not_work_out() {
    let a = || ApiObject::from(node("a", &json!({})));
    let relabeled = node("a", &json!({"metadata": {"labels": {"kubernetes.io/hostname": "other"}}})).into();
    let free = |version: &str| local_volume("disk", "1Gi", "a", &json!({"metadata": {"resourceVersion": version}}));
    let mut lines = String::new();
    for (existing, removed, changed) in [
        (None, None, vec![bound_claim("disk"), claimed_volume("b")]),
        (None, Some(a()), vec![]),
        (None, Some(a()), vec![a()]),
        (None, None, vec![claim(3, &json!({}), None)]),
        (None, Some(claim(1, &json!({}), None)), vec![]),
        (Some(free("1")), None, vec![free("6")]),
        (Some(free("1")), Some(free("1")), vec![]),
        (Some(free("1")), None, vec![bound_claim("another")]),
        (Some(free("1")), None, vec![relabeled]),
    ] {
        let mut planner = waiting(&user("p", "x"), existing.as_slice());
        removed.iter().for_each(|object| planner.remove(object, at(1)));
        changed.iter().for_each(|object| planner.set(object, at(1)));
        let message = outcome(&mut planner, 1).expect_err("a failure").message;
        let reason =
            message.strip_prefix(r#"running PreBind plugin "VolumeBinding": binding volumes: "#).expect(&message);
        assert!(!planner.cluster().is_assumed("p"));

        // Of two nodes that are alike, either may be next.
        let next = match planner.next(at(5)) {
            Some(coracle_plan_scheduler::Step::Bind(binding)) if !binding.waits => format!("bound to {}", binding.node),
            Some(coracle_plan_scheduler::Step::Bind(_)) => "waits".to_owned(),
            other => failed(other).reason.to_owned(),
        };
        lines += &format!("{reason} -> {next}\n");
    }
    expect![[r#"
        pv "disk" node affinity doesn't match node "a": no matching NodeSelectorTerms -> bound to b
        failed to get node "a": node "a" not found -> waits
        failed to get node "a": node "a" not found -> waits
        provisioning failed for PVC "x" -> waits
        persistentvolumeclaim "x" not found -> Unschedulable
        ClaimRef got reset for pv "disk" -> waits
        persistentvolume "disk" not found -> waits
        persistentvolumeclaim "x" was bound to another volume -> Unschedulable
        pv "disk" node affinity doesn't match node "a": no matching NodeSelectorTerms -> waits
    "#]]
    .assert_eq(&lines);
}

#[test]
fn a_wait_for_a_volume_has_a_deadline() {
    let mut planner = waiting(&user("p", "x"), &[]);
    assert_eq!(planner.next_due(), Some(at(600)));
    assert!(planner.next_waited(at(599)).is_none());
    assert!(outcome(&mut planner, 600).expect_err("a failure").message.ends_with("context deadline exceeded"));
    assert_eq!(planner.next_due(), Some(at(601)));
}

#[test]
fn deleting_a_waiting_pod_frees_its_volume() {
    let first = user("p", "x");
    let mut planner = waiting(&first, &[local_volume("disk", "1Gi", "a", &json!({}))]);
    planner.set(&class("kubernetes.io/no-provisioner", &json!({})), at(0));
    planner.set(&volumes::claim("y", "1Gi"), at(0));
    planner.set(&user("q", "y").into(), at(0));
    failed(planner.next(at(0)));

    planner.remove(&first.into(), at(5));
    assert_eq!(bound(planner.next(at(5))).pod.uid(), "q");
    assert!(planner.next_waited(at(600)).is_none() && planner.next_due().is_none());
}

#[test]
fn a_waiting_pod_counts_once_and_is_preempted_without_an_eviction() {
    let on_a = |name: &str, amount: &str, priority: i32| {
        let mut extra = cpu(amount);
        merge(&mut extra, &json!({"spec": {"priority": priority, "nodeSelector": {"kubernetes.io/hostname": "a"}}}));
        ApiObject::from(pod(name, &extra))
    };
    let mut low = user("p", "x");
    let mut planner = waiting(&low, &[]);
    Arc::make_mut(&mut low).status.get_or_insert_default().nominated_node_name = Some("a".to_owned());
    planner.set(&low.into(), at(0));
    let rest = on_a("rest", "1900m", 0);
    planner.set(&rest, at(0));
    bound(planner.next(at(0)));
    planner.remove(&rest, at(0));

    planner.set(&on_a("high", "2", 9), at(0));
    let Nomination::Preempt(preemption) = failed(planner.next(at(0))).nomination else { panic!("no preemption") };
    assert_eq!((preemption.victims.len(), preemption.requeued.len()), (0, 1));
    assert_eq!(outcome(&mut planner, 0).expect_err("a failure").pod.uid(), "p");
    assert_eq!(bound(planner.next(at(1))).pod.uid(), "high");
}

/// Node `a` with a device that must be attached, and the pod and claim `p` that ask for it.
fn attachable() -> Vec<ApiObject> {
    let slice = json!({"driver": "d", "nodeName": "a", "pool": {"name": "a", "generation": 1, "resourceSliceCount": 1},
        "devices": [{"name": "x", "bindingConditions": ["Attached"], "bindingFailureConditions": ["Broken"]}]});
    let own = [node("a", &json!({})).into(), devices::class(), devices::resource("ResourceSlice", "a", &slice)];
    [own.as_slice(), &claiming("p", json!({"exactly": {"deviceClassName": "gpu"}}))].concat()
}

/// Makes the binding's write, and returns the stored claim with this condition of its device.
fn reserve(binding: &Binding, condition: &str) -> ApiObject {
    let [Write::Devices(DeviceWrite::Reserve(planned, written))] = binding.writes.as_slice() else {
        panic!("{binding:?}")
    };
    written.get_or_init(|| 2);
    let reserved = coracle_plan_devices::reserved((*planned.claim).clone(), planned, binding.pod.pod());
    let mut claim = reserved.expect("an unchanged claim").to_value();
    let condition = json!({"type": condition, "status": "True", "reason": "R", "message": "", "lastTransitionTime": "2026-01-01T00:00:00Z"});
    claim["metadata"]["resourceVersion"] = json!("2");
    claim["status"]["devices"] = json!([{"driver": "d", "pool": "a", "device": "x", "conditions": [condition]}]);
    object(&claim)
}

#[test]
fn a_pod_waits_for_the_binding_conditions_of_its_devices() {
    for (condition, loses_node, second, expected) in [
        ("Attached", false, 1, "bound"),
        ("Attached", true, 1, r#"node "a" not found, 0 deallocated"#),
        ("Broken", false, 1, r#"claim=p, reason=R, message="", 0 deallocated"#),
        ("Other", false, 600, "device binding timeout: claim=p, 1 deallocated"),
    ] {
        let mut planner = planner(Config::default(), &attachable());
        let binding = bound(planner.next(at(0)));
        assert!(binding.waits);
        let claim = reserve(&binding, condition);
        planner.wait(binding, at(0));
        assert!(planner.next_waited(at(0)).is_none());

        planner.set(&claim, at(1));
        if loses_node {
            planner.remove(&node("a", &json!({})).into(), at(1));
        }
        let text = match outcome(&mut planner, second) {
            Ok(_) => "bound".to_owned(),
            Err(failure) => format!("{}, {} deallocated", failure.message, failure.writes.len()),
        };
        assert!(text.ends_with(expected), "{text}");
    }
}

#[test]
fn devices_are_allocated_after_the_volumes_are_bound() {
    let mut both = user("p", "x").to_value();
    both["spec"]["resourceClaims"] = json!([{"name": "c", "resourceClaimName": "p"}]);
    let mut others = attachable();
    others.pop();
    let mut planner = waiting(&Arc::new(Pod::from_value(&both).expect("pod")), &others);
    [bound_claim("disk"), claimed_volume("a")].iter().for_each(|object| planner.set(object, at(1)));

    let binding = outcome(&mut planner, 1).expect("a binding");
    assert!(binding.waits);
    planner.set(&reserve(&binding, "Attached"), at(2));
    planner.wait(binding, at(2));
    assert!(!outcome(&mut planner, 2).expect("a binding").waits);
}
