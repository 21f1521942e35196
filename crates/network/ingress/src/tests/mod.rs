//! Tests of the planner, and of the proxy on loopback.

mod planning;
mod proxying;

use std::collections::HashMap;
use std::net::SocketAddr;
use std::sync::Arc;

use coracle_api_types::Object;
use coracle_api_types::k8s_openapi::api::core::v1::Service;
use coracle_api_types::k8s_openapi::api::discovery::v1::EndpointSlice;
use coracle_api_types::k8s_openapi::api::networking::v1::Ingress;
use coracle_json::{Value, json};

use crate::plan::{self, Certificate, Inputs, Key, Plan};

fn object<K: Object>(name: &str, mut value: Value) -> K {
    value["metadata"] =
        json!({"name": name, "namespace": "ns", "uid": name, "labels": {"kubernetes.io/service-name": name}});
    K::from_value(&value).expect("a valid object")
}

fn backend(service: &str) -> Value {
    json!({"service": {"name": service, "port": {"number": 80}}})
}

fn rule(host: &str, path_type: &str, path: &str, service: &str) -> Value {
    json!({"host": host, "http": {"paths": [{"pathType": path_type, "path": path, "backend": backend(service)}]}})
}

#[derive(Default)]
struct Objects {
    ingresses: Vec<Arc<Ingress>>,
    services: Vec<Arc<Service>>,
    slices: Vec<Arc<EndpointSlice>>,
    certificates: HashMap<Key, Certificate>,
}

impl Objects {
    fn ingress(&mut self, name: &str, annotations: &[(&str, &str)], spec: Value) {
        let mut ingress: Ingress = object(name, json!({"spec": spec}));
        ingress.metadata.annotations =
            Some(annotations.iter().map(|&(key, value)| (key.into(), value.into())).collect());
        self.ingresses.push(Arc::new(ingress));
    }

    fn service(&mut self, name: &str, endpoints: &[SocketAddr]) {
        self.services.push(Arc::new(object(name, json!({"spec": {"ports": [{"name": "web", "port": 80}]}}))));
        for endpoint in endpoints {
            self.endpoint(name, *endpoint, json!({}));
        }
    }

    fn endpoint(&mut self, service: &str, address: SocketAddr, conditions: Value) {
        let slice = json!({"addressType": "IPv4", "ports": [{"name": "other", "port": 9}, {"name": "web", "port": address.port()}],
            "endpoints": [{"addresses": [address.ip().to_string()], "conditions": conditions}]});
        self.slices.push(Arc::new(object(service, slice)));
    }

    fn plan(&self) -> Plan {
        let Self { ingresses, services, slices, certificates } = self;
        plan::plan(&Inputs { ingresses, services, slices, certificates })
    }
}
