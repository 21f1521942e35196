//! The decisions of PodSecurity. Source: `k8s.io/pod-security-admission/metrics`.

use coracle_api_access::admission::pod_security::{Decision, Level, Version};
use coracle_api_access::admission::{Operation, Request};
use coracle_api_meta::KubeVersion;
use coracle_monitor::metrics::Counters;
use coracle_monitor::text::Text;

pub(crate) struct PodSecurity {
    evaluations: Counters,
    exemptions: Counters,
}

impl PodSecurity {
    pub(super) fn new() -> Self {
        let exemptions = Counters::default();
        exemptions.declare(request_labels("create", "pod", ""));
        Self { evaluations: Counters::default(), exemptions }
    }

    pub(crate) fn record(&self, request: &Request<'_>, served: KubeVersion, decision: Decision) {
        let operation = if request.operation == Operation::Create { "create" } else { "update" };
        let resource =
            if request.gvr.group.is_empty() && request.gvr.resource == "pods" { "pod" } else { "controller" };
        let request = request_labels(operation, resource, request.subresource);
        let (decision, policy, mode) = match decision {
            Decision::Exempt => return self.exemptions.add(request),
            Decision::Allow(policy) => ("allow", policy, "enforce"),
            Decision::Deny(policy, mode) => ("deny", policy, mode),
        };

        let version = match (policy.level, policy.version) {
            (Level::Privileged, _) | (_, Version::Latest) => "latest".to_owned(),
            (_, Version::Minor(minor)) if minor <= served.minor() => format!("v1.{minor}"),
            // Tenants choose the version, so all beyond the server's share one label.
            _ => "future".to_owned(),
        };
        let level = policy.level.as_str();
        self.evaluations.add(format!(
            r#"decision="{decision}",mode="{mode}",policy_level="{level}",policy_version="{version}",{request}"#
        ));
    }

    pub(crate) fn render(&self, out: &mut Text) {
        self.evaluations.render(out, "pod_security_evaluations_total", "Evaluations of Pod Security levels.");
        self.exemptions.render(out, "pod_security_exemptions_total", "Requests that were exempt from Pod Security.");
    }
}

fn request_labels(operation: &str, resource: &str, subresource: &str) -> String {
    format!(r#"request_operation="{operation}",resource="{resource}",subresource="{subresource}""#)
}
