//! Finds out whether an entry of the changelog's "What you must do" concerns this machine.
//!
//! The new binary does this in the dry run of an upgrade. The running release shows only an error of that run, so each
//! check fails with its remedy.

use anyhow::{Context as _, Result, bail};
use coracle_api_meta::Quantity;
use coracle_api_types::k8s_openapi::api::core::v1::{Node, Pod};
use coracle_bootstrap::DataDir;
use coracle_client::{Api, Client, ListParams};
use coracle_instance::HostNames;
use coracle_plan_pods::resources::{pod_requests, quantity};

/// Fails if this process is the dry run of an upgrade, and the owner of this machine must do something first.
///
/// `installs_service` is whether the node's command is `init` or `join`.
#[coracle_tasks::boxed(?Send)]
pub async fn check(data_dir: &DataDir, installs_service: bool, client: &dyn Fn() -> Result<Client>) -> Result<()> {
    if !coracle_upgrade::offered::is_this_process(data_dir) {
        return Ok(());
    }
    if installs_service {
        check_unit(data_dir)?;
    }
    check_capacity(data_dir, client).await
}

/// Release 0.7.0 stayed in the foreground in each script of a unit with `Type=notify`.
fn check_unit(data_dir: &DataDir) -> Result<()> {
    let node = std::os::unix::process::parent_id();
    if !crate::service_manager::runs_in_script_of_service(node) {
        return Ok(());
    }

    let line = std::fs::read(format!("/proc/{node}/cmdline")).context("read the node's command line")?;
    // An upgrade adds that flag when it restarts the node, but the script stays as it is.
    let has_flag = line.split(|byte| *byte == 0).any(|word| word == b"--foreground");
    if has_flag && !coracle_upgrade::offered::follows_an_upgrade(data_dir)? {
        return Ok(());
    }
    bail!(
        "a script of a systemd unit has started this node, and there `init` and `join` would now install a service: \
         put `exec` before the command in that script, and restart the unit"
    )
}

/// Release 0.7.0 offered the whole machine, whatever the cgroups above the pods allowed.
async fn check_capacity(data_dir: &DataDir, client: &dyn Fn() -> Result<Client>) -> Result<()> {
    let settings = coracle_bootstrap::load_settings(data_dir)?;
    let ceiling = coracle_instance::pod_cgroups::ceiling(&HostNames::of(&settings.instance));
    let millis = |amount: u64| i64::try_from(amount).unwrap_or(i64::MAX);
    let cpu = ceiling.cpu().map(|quota| ("cpu", millis(quota.millis)));
    let memory = ceiling.memory().map(|allowed| ("memory", millis(allowed.limit.saturating_mul(1000))));
    if cpu.is_none() && memory.is_none() {
        return Ok(());
    }

    let client = client()?;
    let name = &settings.node_name;
    let Some(node) = Api::<Node>::all(&client).get_opt(name).await.context("read the Node")? else { return Ok(()) };
    let running = format!("spec.nodeName={name},status.phase!=Succeeded,status.phase!=Failed");
    let pods = Api::<Pod>::all(&client).list(&ListParams::default().fields(&running)).await.context("list its pods")?;

    for (resource, limit) in cpu.into_iter().chain(memory) {
        if let Some(lack) = shortfall(&node, &pods.items, resource, limit) {
            bail!(
                "the node's capacity would become that of its cgroup, and its pods and reservations would then lack {} of \
                 {resource} at their next start: raise the limit of that cgroup, or lower the requests or reservations",
                describe(resource, lack)
            );
        }
    }
    Ok(())
}

/// Returns by how much the requests and reservations exceed the capacity once that has fallen to `limit`. Amounts
/// are in thousandths.
fn shortfall(node: &Node, pods: &[Pod], resource: &str, limit: i64) -> Option<i64> {
    let status = node.status.as_ref()?;
    let capacity = quantity(status.capacity.as_ref(), resource)?.milli_value();
    let allocatable = quantity(status.allocatable.as_ref(), resource)?.milli_value();
    let requests = pods.iter().filter_map(|pod| quantity(Some(&pod_requests(pod)), resource));
    let requested = requests.fold(0, |sum: i64, amount| sum.saturating_add(amount.milli_value()));

    let lost = capacity.saturating_sub(limit);
    let lack = requested.saturating_sub(allocatable.saturating_sub(lost));
    (lost > 0 && lack > 0).then_some(lack)
}

fn describe(resource: &str, millis: i64) -> String {
    match resource {
        "memory" => format!("{}Mi", millis.unsigned_abs().div_ceil(1000 << 20)),
        _ => Quantity::from_millis(millis).to_string(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_pods_that_lose_their_room_stop_an_upgrade() -> Result<()> {
        let node = br#"{"status": {"capacity": {"cpu": "8"}, "allocatable": {"cpu": "7500m"}}}"#;
        let node: Node = coracle_json::from_slice(node)?;
        let pod = br#"{"spec": {"containers": [{"name": "a", "resources": {"requests": {"cpu": "1"}}}]}}"#;
        let pod: Pod = coracle_json::from_slice(pod)?;

        for (pods, limit, expected) in [(2, 2500, None), (2, 2000, Some(500)), (0, 100, Some(400)), (9, 8000, None)] {
            assert_eq!(shortfall(&node, &vec![pod.clone(); pods], "cpu", limit), expected, "{pods} in {limit}");
        }
        assert_eq!([describe("cpu", 500), describe("memory", 1000)], ["500m", "1Mi"]);
        Ok(())
    }
}
