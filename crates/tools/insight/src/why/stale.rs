//! Finds containers whose image was built again under the same name.

use coracle_api_meta::{ObjectExt as _, Value};

use super::container;
use super::exam::Exam;
use super::facts::{Answer, View, Want};
use super::helpers::is_running_agent;

/// Adds a note for each such container of the examined pod.
pub fn check(exam: &mut Exam<'_>) {
    let pod = exam.object;
    for container in container::all(pod).filter(|container| container.is_running()) {
        let image = container.spec.str_at(&["image"]);
        let running = container.status.str_at(&["imageID"]);
        // An image from a registry has its repository's digest here.
        if running.starts_with("sha256:") && current_id(exam.view, pod, image).is_some_and(|id| id != running) {
            exam.result.is_outdated = true;
            exam.note(format!(
                "runs an earlier build of {image}: `kubectl rollout restart` its workload, or create it again"
            ));
        }
    }
}

/// Asks the pod's node, and then the cluster's first, from which others copy the images that were built there.
pub fn current_id<'a>(view: &View<'a>, pod: &Value, image: &str) -> Option<&'a str> {
    let ask = |node: &Value| match view.answer(Want::ImageId { node: node.name().to_owned(), image: image.to_owned() })
    {
        Ok(Answer::Text(id)) => Some(id.as_str()),
        _ => None,
    };
    let own = view.find("nodes", "", pod.str_at(&["spec", "nodeName"])).filter(|node| is_running_agent(node))?;
    ask(own).or_else(|| {
        let agents = view.peek("nodes", "").iter().filter(|node| is_running_agent(node));
        ask(agents.min_by_key(|node| node.str_at(&["metadata", "creationTimestamp"]))?)
    })
}
