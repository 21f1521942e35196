//! `config set` and `config unset`, which address a field by a path such as `users.ann.token`.

use std::path::PathBuf;

use anyhow::{Context as _, Result, bail, ensure};
use base64::prelude::{BASE64_STANDARD, Engine as _};
use coracle_client::Kubeconfig;
use coracle_json::json;

use super::{edit, entries};

const FIELDS: [(&str, &str); 3] = [
    (
        "cluster",
        "server tls-server-name insecure-skip-tls-verify certificate-authority certificate-authority-data proxy-url",
    ),
    ("context", "cluster user namespace"),
    (
        "user",
        "client-certificate client-certificate-data client-key client-key-data token tokenFile username password as as-uid",
    ),
];

/// Sets a property, or removes it if `value` is empty. Unless `is_raw`, data is given in base64.
pub fn change(paths: &[PathBuf], mut merged: Kubeconfig, property: &str, value: &str, is_raw: bool) -> Result<()> {
    if property == "current-context" {
        let owns = |config: &mut Kubeconfig| !value.is_empty() || !config.current_context.is_empty();
        return edit(paths, owns, |config| value.clone_into(&mut config.current_context)).map(drop);
    }

    let (list, rest) = property.split_once('.').unwrap_or((property, ""));
    let found = FIELDS.iter().find(|(kind, _)| list.strip_suffix('s') == Some(kind));
    let (kind, fields) = found.with_context(|| format!("unable to parse one or more field values of {property}"))?;
    // A name may have dots.
    let (name, field) =
        rest.rsplit_once('.').filter(|(_, last)| fields.split(' ').any(|it| it == *last)).unwrap_or((rest, ""));
    let has = |config: &mut Kubeconfig| entries(config, kind).iter().any(|entry| entry.name == name);
    ensure!(!value.is_empty() || field.is_empty() || has(&mut merged), "current map key `{name}` is invalid");

    let value = match field {
        "" if value.is_empty() => {
            return edit(paths, has, |config| {
                entries(config, kind).retain(|entry| !name.is_empty() && entry.name != name)
            })
            .map(drop);
        }
        "" => bail!("can't set a map to a value: {property} is not a field"),
        "insecure-skip-tls-verify" if !value.is_empty() => json!(value.parse::<bool>()?),
        _ if field.ends_with("-data") && is_raw => json!(BASE64_STANDARD.encode(value)),
        _ if field.ends_with("-data") => {
            // The program `base64` wraps its lines.
            let joined = value.replace(['\r', '\n'], "");
            ensure!(BASE64_STANDARD.decode(&joined).is_ok(), "error decoding input value: illegal base64 data");
            json!(joined)
        }
        _ => json!(value),
    };
    super::set_fields(paths, kind, name, &json!({field: value}))
}
