//! Loads a cluster into the scheduler's simulation.

use coracle_api_meta::Gvr;
use coracle_client::{Client, DynamicApi, ListParams, Result};
use coracle_plan_scheduler::{ApiObject, Config, Simulation};

/// Returns the objects that the scheduler reads.
pub(super) async fn load(client: &Client) -> Result<Vec<ApiObject>> {
    let mut objects = Vec::new();
    for &(api_version, plural) in ApiObject::RESOURCES {
        let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
        let api = DynamicApi::all(client, &Gvr::new(group, version, plural));
        let fields = if plural == "pods" { "status.phase!=Succeeded,status.phase!=Failed" } else { "" };
        let mut params = ListParams { limit: 500, ..ListParams::default() }.fields(fields);
        loop {
            let mut page = match api.list_page(&params).await {
                // An older server lacks some kinds.
                Err(error) if error.is_not_found() => break,
                page => coracle_json::Value::read(&page?)?,
            };
            let kind = page["kind"].as_str().unwrap_or_default().trim_end_matches("List").to_owned();
            for item in page.get_mut("items").and_then(|items| items.as_array_mut()).into_iter().flatten() {
                (item["apiVersion"], item["kind"]) = (api_version.into(), kind.as_str().into());
                item["metadata"].as_object_mut().map(|metadata| metadata.remove("managedFields"));
                objects.extend(ApiObject::from_value(item)?);
            }
            params.continue_token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
            if params.continue_token.is_empty() {
                break;
            }
        }
    }
    Ok(objects)
}

/// A client cannot read the scheduler's configuration, so this has the default one.
pub(super) fn simulation(objects: &[ApiObject]) -> Simulation {
    Simulation::new(&Config::default(), objects.iter().cloned(), 0)
}
