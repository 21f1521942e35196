//! Loads a cluster into the scheduler's simulation.

use coracle_api_meta::{Gvr, Value};
use coracle_client::{Client, DynamicApi, ListParams, Result};
use coracle_plan_scheduler::{ApiObject, Config, Simulation};

const PAGE_OBJECTS_MAX: u32 = 500;
/// Selects the pods that hold resources.
pub(super) const NOT_ENDED: &str = "status.phase!=Succeeded,status.phase!=Failed";

/// Returns the objects that the scheduler reads.
pub(super) async fn load(client: &Client) -> Result<Vec<ApiObject>> {
    let mut objects = Vec::new();
    for &(_, plural) in ApiObject::RESOURCES {
        objects.extend(load_kind(client, plural, if plural == "pods" { NOT_ENDED } else { "" }).await?);
    }
    Ok(objects)
}

/// Returns those of one kind that match a field selector.
pub(super) async fn load_kind(client: &Client, plural: &str, fields: &str) -> Result<Vec<ApiObject>> {
    let mut objects = Vec::new();
    let mut keep = |item: &mut Value| {
        item["metadata"].as_object_mut().map(|metadata| metadata.remove("managedFields"));
        objects.extend(ApiObject::from_value(item)?);
        Ok(())
    };
    let resource = ApiObject::RESOURCES.iter().find(|(_, known)| *known == plural).copied();
    if let Some(resource) = resource {
        scan(client, resource, fields, &mut keep).await?;
    }
    Ok(objects)
}

/// Visits the objects of a resource, and holds only one page of them at a time.
pub(super) async fn scan(
    client: &Client,
    (api_version, plural): (&str, &str),
    fields: &str,
    visit: &mut (dyn FnMut(&mut Value) -> Result<()> + Send),
) -> Result<()> {
    let (group, version) = api_version.split_once('/').unwrap_or(("", api_version));
    let api = DynamicApi::all(client, &Gvr::new(group, version, plural));
    let mut params = ListParams { limit: PAGE_OBJECTS_MAX, ..ListParams::default() }.fields(fields);
    loop {
        let mut page = match api.list_page(&params).await {
            // An older server lacks some kinds.
            Err(error) if error.is_not_found() => return Ok(()),
            page => Value::read(&page?)?,
        };
        let kind = page["kind"].as_str().unwrap_or_default().trim_end_matches("List").to_owned();
        for item in page.get_mut("items").and_then(|items| items.as_array_mut()).into_iter().flatten() {
            (item["apiVersion"], item["kind"]) = (api_version.into(), kind.as_str().into());
            visit(item)?;
        }

        params.continue_token = page["metadata"]["continue"].as_str().unwrap_or_default().to_owned();
        if params.continue_token.is_empty() {
            return Ok(());
        }
    }
}

/// A client cannot read the scheduler's configuration, so this has the default one.
pub(super) fn simulation(objects: &[ApiObject]) -> Simulation {
    Simulation::new(&Config::default(), objects.iter().cloned(), 0)
}
