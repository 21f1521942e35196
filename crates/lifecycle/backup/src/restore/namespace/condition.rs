//! Records on a Namespace that its replacement is unfinished, for `status` and `unretain` on any control plane.

use anyhow::{Context as _, Result};
use coracle_api_meta::Gvr;
use coracle_client::{Client, DynamicApi, Patch, PatchParams, WriteParams};
use coracle_json::{Value, json};
use coracle_plan_restore::item::NAMESPACES;
use coracle_plan_restore::namespace::replace::{UNFINISHED, is_unfinished};
use jiff::Timestamp;

use crate::wait;

/// `taken` is the time of the backup that the namespace goes back to.
pub(super) fn mark_unfinished(client: &Client, name: &str, taken: Timestamp, dry_run: bool) -> Result<()> {
    let condition = json!({
        "type": UNFINISHED,
        "status": "True",
        "reason": "Replacing",
        "message": format!("coracle restore --replace is taking it back to the backup of {taken:.0}"),
        "lastTransitionTime": format!("{:.0}", Timestamp::now()),
    });
    patch(client, name, condition, dry_run).with_context(|| format!("give Namespace {name} the condition {UNFINISHED}"))
}

/// Records that a namespace is whole again, if a replacement has left it unfinished.
pub fn mark_finished(client: &Client, name: &str) -> Result<()> {
    let context = || format!("remove the condition {UNFINISHED} from Namespace {name}");
    let namespace: Value = coracle_json::from_slice(&wait(api(client).get(name)).with_context(context)?)?;
    if is_unfinished(&namespace) {
        patch(client, name, json!({"type": UNFINISHED, "$patch": "delete"}), false).with_context(context)?;
    }
    Ok(())
}

fn patch(client: &Client, name: &str, condition: Value, dry_run: bool) -> coracle_client::Result<()> {
    let patch = Patch::Strategic(json!({"status": {"conditions": Vec::from([condition])}}));
    let params = PatchParams { write: WriteParams { dry_run, ..WriteParams::default() }, force: false };
    wait(api(client).patch(name, "status", &patch, &params)).map(drop)
}

fn api(client: &Client) -> DynamicApi {
    DynamicApi::all(client, &Gvr::new("", "v1", NAMESPACES))
}
