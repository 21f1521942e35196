//! Causes of a container's failure that lie in what it was started with: variables, arguments, scripts, volumes and rights.

use coracle_api_meta::{ObjectExt as _, Value};

use super::container::LOG_HEADING;
use super::exam::{Exam, Fault};
use super::fields::{command_line, keys, name, texts};
use super::{arguments, capabilities, mounts, policy, secrets};

const TOKEN_DIR: &str = "/var/run/secrets/kubernetes.io/serviceaccount";
/// What the clients for Go, Python, JavaScript and the shell print without a token.
const NO_TOKEN: [&str; 3] =
    ["kubernetes.io/serviceaccount", "Service token file does not exist", "connection to the server localhost:8080"];
/// How shells and `env` show a carriage return in a word.
const CARRIAGE_RETURNS: [&str; 5] = ["\r:", "\r'", "\\r'", "\\r’", "^M:"];
const CRLF_REMEDY: &str =
    "convert it with `dos2unix`, and keep Git from converting it back: `*.sh text eol=lf` in .gitattributes";

/// Adds the cause to the fault of the container `spec`, if it is one of these. The fault holds the container's last words.
pub fn explain(exam: &mut Exam<'_>, spec: &Value, fault: Fault) -> Fault {
    // The heading of the log has the names of the pod and the container, which say nothing of a cause.
    let details = fault.details.iter().filter(|line| !line.starts_with(LOG_HEADING)).map(String::as_str);
    let said = std::iter::once(fault.summary.as_str()).chain(details).collect::<Vec<_>>().join("\n");
    // Summaries name the container too, so words as common as `token` count only after them.
    let quoted = said.split_once(&format!("container {}", name(spec))).map_or(said.as_str(), |(_, rest)| rest);

    let cause = replaced_command(spec, &said)
        .or_else(|| line_endings(exam, spec, &said))
        .or_else(|| late_variables(spec).find(|(reference, _)| said.contains(reference)).map(|(_, fault)| fault))
        .or_else(|| service_link(exam, spec, &said))
        .or_else(|| missing_token(exam.object, spec, &said))
        .or_else(|| blocked_api(exam, spec, &said))
        .or_else(|| arguments::unexpanded(spec, quoted))
        .or_else(|| arguments::joined_flag(spec, quoted))
        .or_else(|| mounts::hidden_files(exam, spec, quoted))
        .or_else(|| mounts::missing_host_file(exam.object, spec, quoted))
        .or_else(|| mounts::full_shared_memory(exam.object, spec, quoted))
        .or_else(|| mounts::held_lock(exam, spec, quoted))
        .or_else(|| capabilities::lacking(exam.object, spec, quoted))
        .or_else(|| mounts::denied_file(exam.object, spec, quoted))
        .or_else(|| secrets::not_encoded(exam, quoted));
    if let Some(cause) = cause {
        return fault.explained_by(cause);
    }

    if let Some(doubt) = arguments::may_be_unexpanded(spec) {
        exam.note(format!("may be misconfigured: {}; {}", doubt.summary, doubt.remedies.concat()));
    }
    fault
}

/// Returns each `$(NAME)` that stays as it is because the variable comes later, with its fault.
pub fn late_variables(spec: &Value) -> impl Iterator<Item = (String, Fault)> {
    let variables = spec["env"].items();
    let positions: std::collections::HashMap<&str, usize> =
        variables.iter().enumerate().rev().map(|(index, variable)| (name(variable), index)).collect();
    variables.iter().enumerate().filter_map(move |(index, variable)| {
        let value = variable.str_at(&["value"]).replace("$$", "");
        let mut used = value.split("$(").skip(1).filter_map(|rest| Some(rest.split_once(')')?.0));
        let late = used.find(|used| positions.get(used).is_some_and(|position| *position > index))?;

        let user = name(variable);
        let fault = Fault::new(format!("variable {user} keeps the text $({late}): {late} is defined after it"));
        Some((format!("$({late})"), fault.remedy(format!("move {late} above {user} in `env`"))))
    })
}

fn replaced_command(spec: &Value, said: &str) -> Option<Fault> {
    let first = texts(&spec["args"]).next().filter(|it| spec["command"].items().is_empty() && !it.contains(' '))?;
    said.contains(&format!("exec: {first:?}")).then(|| {
        Fault::new(format!("`args` replace the image's whole CMD, so {first} is taken for the program"))
            .remedy("name the program in `command`, or as the first item of `args`")
    })
}

fn line_endings(exam: &Exam<'_>, spec: &Value, said: &str) -> Option<Fault> {
    let in_config_map = |mount: &Value| {
        let path = mount.str_at(&["mountPath"]);
        let line = command_line(spec).find(|word| word.contains(path))?;
        let volume = exam.object["spec"]["volumes"].items().iter().find(|volume| name(volume) == name(mount))?;
        let map = exam.view.find("configmaps", exam.namespace(), volume["configMap"]["name"].as_str()?)?;

        let is_run = |key: &&str| mount["subPath"] == *key || line.contains(key);
        let key = keys(&map["data"]).filter(is_run).find(|key| {
            let text = map.str_at(&["data", key]);
            (text.starts_with("#!") || key.ends_with(".sh")) && text.contains("\r\n")
        })?;
        Some(format!("the script {key} of configmap/{}", map.name()))
    };
    let is_logged = CARRIAGE_RETURNS.iter().any(|mark| said.contains(mark))
        && ["not found", "No such file", "bad interpreter"].iter().any(|phrase| said.contains(phrase));
    let script = spec["volumeMounts"].items().iter().find_map(in_config_map);
    if let Some(script) = script.or_else(|| is_logged.then(|| "its script".to_owned())) {
        return Some(Fault::new(format!("{script} has Windows line endings (CRLF)")).remedy(CRLF_REMEDY));
    }

    // A runtime that does not find the file itself says `stat`.
    let program = said.split_once(": no such file or directory")?.0.rsplit_once("exec ")?.1;
    (!program.contains(' ')).then(|| {
        Fault::new(format!("{program} exists, but not the interpreter or loader that it names"))
            .remedy(format!("if it is a script with Windows line endings (CRLF), {CRLF_REMEDY}"))
            .remedy(
                "otherwise use an image that has the shell of its `#!` line, or the C library that it was built for",
            )
    })
}

fn service_link(exam: &Exam<'_>, spec: &Value, said: &str) -> Option<Fault> {
    if exam.object["spec"]["enableServiceLinks"] == false || !(said.contains("tcp://") || said.contains("udp://")) {
        return None;
    }
    exam.view.peek("services", exam.namespace()).iter().find_map(|service| {
        let ip = service["spec"]["clusterIP"].as_str()?;
        let variable = format!("{}_PORT", service.name().to_uppercase().replace('-', "_"));
        let is_shown = said.contains(&format!("p://{ip}:")) || said.contains(&format!("p://[{ip}]:"));
        (is_shown && spec["env"].items().iter().all(|own| name(own) != variable)).then(|| {
            Fault::new(format!("service/{} sets the variable {variable} to a URL, not a number", service.name()))
                .remedy(format!("set `enableServiceLinks: false` in the pod, or give {variable} a value in `env`"))
        })
    })
}

fn missing_token(pod: &Value, spec: &Value, said: &str) -> Option<Fault> {
    let is_mounted = spec["volumeMounts"].items().iter().any(|mount| mount["mountPath"] == TOKEN_DIR);
    let source = if pod["spec"]["automountServiceAccountToken"] == false { "the pod" } else { "its ServiceAccount" };
    (!is_mounted && NO_TOKEN.iter().any(|phrase| said.contains(phrase))).then(|| {
        Fault::new(format!("no token for the API is mounted: {source} has `automountServiceAccountToken: false`"))
            .remedy("set `automountServiceAccountToken: true` in the pod")
    })
}

fn blocked_api(exam: &mut Exam<'_>, spec: &Value, said: &str) -> Option<Fault> {
    policy::blocked_api(exam, |cluster_ip| {
        let names_it = |text: &str| {
            text.contains("kubernetes.default")
                || text.contains("KUBERNETES_SERVICE_HOST")
                || text.match_indices(cluster_ip).any(|(at, ip)| !text[at + ip.len()..].starts_with(char::is_numeric))
        };
        names_it(said) || command_line(spec).any(names_it)
    })
}
