//! The API writes of the DynamicResources plugin.

use coracle_client::Client;
use coracle_plan_scheduler::plugins::dynamic_resources::DeviceWrite;
use k8s_openapi::api::core::v1::Pod;

pub async fn write(_client: &Client, _pod: &Pod, write: &DeviceWrite) -> Result<(), String> {
    match *write {}
}
