//! Whether signers honor the durations that CSRs request. Source: `pkg/registry/certificates/certificates/storage`.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use coracle_api_meta::Value;
use coracle_api_meta::object::ObjectExt as _;
use coracle_monitor::metrics::Counters;
use coracle_monitor::text::{Text, label};

/// Signers backdate certificates by this much.
const BACKDATED_SECONDS: u64 = 300;

#[derive(Default)]
pub(crate) struct CsrDurations {
    requested: Counters,
    honored: Counters,
}

impl CsrDurations {
    /// Counts an update of a CSR that adds its certificate.
    pub(crate) fn record(&self, new: &Value, old: &Value) {
        let Some(requested) = old["spec"]["expirationSeconds"].as_u64() else { return };
        let certificate = new.str_at(&["status", "certificate"]);
        if certificate.is_empty() || !old.str_at(&["status", "certificate"]).is_empty() {
            return;
        }

        let signer = Some(old.str_at(&["spec", "signerName"])).filter(|name| name.starts_with("kubernetes.io/"));
        let labels = format!("signerName=\"{}\"", label(signer.unwrap_or("other")));
        if seconds_of(certificate)
            .is_some_and(|seconds| seconds.abs_diff(requested) < BACKDATED_SECONDS + requested / 20)
        {
            self.honored.add(labels.clone());
        }
        self.requested.add(labels);
    }

    pub(crate) fn render(&self, out: &mut Text) {
        let name = "apiserver_certificates_registry_csr_honored_duration_total";
        self.honored.render(out, name, "Issued CSRs that got the duration they requested.");
        let name = "apiserver_certificates_registry_csr_requested_duration_total";
        self.requested.render(out, name, "Issued CSRs that requested a duration.");
    }
}

fn seconds_of(encoded: &str) -> Option<u64> {
    let pem = String::from_utf8(STANDARD.decode(encoded).ok()?).ok()?;
    let info = coracle_pki::certificate_info(&pem).ok()?;
    u64::try_from(info.not_after.duration_since(info.not_before).as_secs()).ok()
}
