//! Finds the policies that reject every new pod because their parameters are gone, for `coracle status`.

use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt as _;
use coracle_problems::{Code, Problem};

use super::{Bound, parameters};
use crate::admission::Chain;
use crate::admission::reachability::{is_for_ordinary_pods, needs_label};

/// Returns a problem for each binding of such a policy.
pub(crate) fn problems(chain: &Chain) -> Vec<Problem> {
    let validating = chain.policies.validating.get(&*chain.store);
    let mutating = chain.policies.mutating.get(&*chain.store);
    let validating = validating.iter().flat_map(|bound| of_policy(chain, bound));
    validating.chain(mutating.iter().flat_map(|bound| of_policy(chain, bound))).collect()
}

fn of_policy<P>(chain: &Chain, Bound { policy, bindings, .. }: &Bound<P>) -> Vec<Problem> {
    let spec = &policy["spec"];
    let mut selection = spec["matchConstraints"].clone();
    if !selection.is_object() || spec["failurePolicy"] == "Ignore" {
        return Vec::new();
    }
    // A webhook has the same fields.
    selection["rules"] = selection["resourceRules"].clone();
    if !is_for_ordinary_pods(&selection) {
        return Vec::new();
    }

    let problem = |binding: &Value| {
        let error = parameters(chain, "", policy, binding).err()?;
        let subject = format!("{}/{}", binding.kind().to_lowercase(), binding.name());
        let cause = format!("{subject} rejects every new pod: {error}");
        let remedy = format!("create its parameters, or run `kubectl delete {subject}`");
        Some(Code::PolicyBroken.because(cause).about(subject).with_remedy(remedy))
    };
    bindings.iter().filter(|binding| is_cluster_wide(chain, policy, binding)).filter_map(problem).collect()
}

/// A binding that narrows its policy, or that takes the parameters from each request's namespace, may concern one tenant.
fn is_cluster_wide(chain: &Chain, policy: &Value, binding: &Value) -> bool {
    let narrowing = &binding["spec"]["matchResources"];
    let has_rules = |field: &Value| !field.items().is_empty();
    let is_narrow = has_rules(&narrowing["resourceRules"])
        || has_rules(&narrowing["excludeResourceRules"])
        || has_rules(&policy["spec"]["matchConstraints"]["excludeResourceRules"])
        || needs_label(&narrowing["namespaceSelector"])
        || needs_label(&narrowing["objectSelector"]);

    let is_namespaced = super::parameter_resource(chain, policy).is_some_and(|resource| resource.namespaced);
    let follows_request = is_namespaced && binding.str_at(&["spec", "paramRef", "namespace"]).is_empty();
    !is_narrow && !follows_request
}
