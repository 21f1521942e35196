//! The environment of DRA device selectors. Source: `k8s.io/dynamic-resource-allocation/cel`.

use std::sync::Arc;

use coracle_api_meta::{Gate, KubeVersion};

use crate::{Env, ObjectType, Ty};

const NAME_CHARS_MAX: u64 = 63;
const ID_CHARS_MAX: u64 = 32;
const FIELDS_MAX: u64 = 32;

/// Returns the environment that declares `device`.
#[must_use]
pub fn device_env() -> Env {
    device_env_in(KubeVersion::NEWEST)
}

/// Like [`device_env`], with only what new selectors may use in a Kubernetes version.
#[must_use]
pub fn device_env_in(version: KubeVersion) -> Env {
    Env { allow_bind: true, version, ..Env::default() }.with("device", Ty::Object(Arc::new(Device(version))))
}

#[derive(Debug)]
struct Device(KubeVersion);

impl ObjectType for Device {
    fn name(&self) -> &str {
        "kubernetes.DRADevice"
    }

    fn field(&self, name: &str) -> Option<Ty> {
        let by_domain =
            |of: Ty| Ty::map(Ty::String(NAME_CHARS_MAX), Ty::map(Ty::String(ID_CHARS_MAX), of, FIELDS_MAX), FIELDS_MAX);
        Some(match name {
            "driver" => Ty::String(NAME_CHARS_MAX),
            "attributes" => by_domain(Ty::Dyn),
            "capacity" => by_domain(Ty::Opaque("kubernetes.Quantity")),
            "allowMultipleAllocations" if self.0.has(Gate::DRAConsumableCapacity) => Ty::Bool,
            _ => return None,
        })
    }
}
