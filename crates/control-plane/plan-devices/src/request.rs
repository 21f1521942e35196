//! The requests of an unallocated claim, with their classes resolved and selectors compiled.

use std::collections::BTreeMap;
use std::sync::Arc;

use k8s_openapi::api::resource::v1::{
    DeviceClass, DeviceConstraint, DeviceRequest, DeviceSubRequest, DeviceToleration, ResourceClaim,
};
use k8s_openapi::apimachinery::pkg::api::resource::Quantity;

use crate::inventory::key_of;
use crate::selector::{Selector, compile_all};
use crate::{Inventory, Refusal};

/// A claim that needs devices.
#[derive(Debug, Clone)]
pub(crate) struct PendingClaim {
    pub claim: Arc<ResourceClaim>,
    /// The alternatives of each request, the preferred one first.
    pub requests: Vec<Vec<Alternative>>,
}

/// An exact request, or one subrequest of a prioritized list.
#[derive(Debug, Clone)]
pub(crate) struct Alternative {
    /// `request` or `request/subrequest`.
    pub name: String,
    /// The position in `firstAvailable`.
    pub rank: Option<usize>,
    pub class: Arc<DeviceClass>,
    /// Those of the class, then those of the request.
    pub selectors: Vec<Selector>,
    /// `None` for all matching devices.
    pub count: Option<usize>,
    pub admin_access: bool,
    pub tolerations: Vec<DeviceToleration>,
    pub capacity: BTreeMap<String, Quantity>,
}

impl PendingClaim {
    pub fn new(claim: Arc<ResourceClaim>, inventory: &Inventory) -> Result<Self, Refusal> {
        let owner = format!("claim {}", key_of(&claim));
        let requests =
            claim.spec.iter().flat_map(|spec| &spec.devices).flat_map(|devices| devices.requests.iter().flatten());
        let requests = requests.map(|request| alternatives(request, &owner, inventory)).collect::<Result<_, _>>()?;
        Ok(Self { claim, requests })
    }

    pub fn constraints(&self) -> impl Iterator<Item = &DeviceConstraint> {
        self.claim.spec.iter().flat_map(|spec| &spec.devices).flat_map(|devices| devices.constraints.iter().flatten())
    }
}

impl Alternative {
    /// Returns whether the `requests` of a constraint or configuration cover this one. An empty list covers all.
    pub fn is_in(&self, requests: Option<&[String]>) -> bool {
        let requests = requests.unwrap_or_default();
        let parent = self.name.split('/').next();
        requests.is_empty() || requests.iter().any(|name| *name == self.name || Some(name.as_str()) == parent)
    }

    fn new(name: String, request: &DeviceSubRequest, owner: &str, inventory: &Inventory) -> Result<Self, Refusal> {
        let class_name = &request.device_class_name;
        let missing = || Refusal::Unschedulable(format!("request {name}: device class {class_name} does not exist"));
        let class = inventory.class(class_name).ok_or_else(missing)?.clone();
        let mut selectors =
            compile_all(&format!("class {class_name}"), class.spec.as_ref().and_then(|spec| spec.selectors.as_deref()))
                .map_err(Refusal::Error)?;
        selectors.extend(compile_all(owner, request.selectors.as_deref()).map_err(Refusal::Error)?);
        let count = match request.allocation_mode.as_deref() {
            Some("All") => None,
            _ => Some(usize::try_from(request.count.unwrap_or(1)).unwrap_or(usize::MAX)),
        };
        Ok(Self {
            name,
            rank: None,
            class,
            selectors,
            count,
            admin_access: false,
            tolerations: request.tolerations.clone().unwrap_or_default(),
            capacity: request.capacity.clone().and_then(|capacity| capacity.requests).unwrap_or_default(),
        })
    }
}

fn alternatives(request: &DeviceRequest, owner: &str, inventory: &Inventory) -> Result<Vec<Alternative>, Refusal> {
    let Some(exact) = request.exactly.clone() else {
        let each = request.first_available.iter().flatten().enumerate().map(|(rank, subrequest)| {
            let name = format!("{}/{}", request.name, subrequest.name);
            Ok(Alternative { rank: Some(rank), ..Alternative::new(name, subrequest, owner, inventory)? })
        });
        return each.collect();
    };
    let only = DeviceSubRequest {
        allocation_mode: exact.allocation_mode,
        capacity: exact.capacity,
        count: exact.count,
        derived_attributes: exact.derived_attributes,
        device_class_name: exact.device_class_name,
        name: String::new(),
        selectors: exact.selectors,
        tolerations: exact.tolerations,
    };
    let only = Alternative::new(request.name.clone(), &only, owner, inventory)?;
    Ok(vec![Alternative { admin_access: exact.admin_access == Some(true), ..only }])
}
