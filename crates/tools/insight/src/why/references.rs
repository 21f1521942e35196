//! Checks the ConfigMaps, Secrets and PVCs that a pod or a pod template names.

use coracle_api_meta::{ObjectExt as _, Value};

use super::Subject;
use super::exam::{Exam, Fault, Reach};
use super::fields::{containers, is_ready, keys, listed, name, time};
use super::secrets::{STRING_DATA_REMEDY, keys_not_encoded, keys_with_newline};
use super::similar::nearest;

/// One use of another object.
pub struct Reference<'a> {
    pub resource: &'static str,
    pub name: &'a str,
    /// The keys that it must have.
    keys: Vec<&'a str>,
    is_optional: bool,
    /// The volume that it fills. Otherwise it is read into variables.
    volume: Option<&'a Value>,
    place: String,
}

impl Reference<'_> {
    /// Whether the pod gets this key of the object.
    pub fn uses(&self, key: &str) -> bool {
        self.keys.is_empty() || self.keys.contains(&key)
    }
}

pub fn of(spec: &Value) -> Vec<Reference<'_>> {
    let mut found = Vec::new();
    for container in containers(spec) {
        for variable in container["env"].items() {
            let sources = [("configmaps", "configMapKeyRef"), ("secrets", "secretKeyRef")];
            let place = format!("the variable {}", name(variable));
            found.extend(sources.iter().filter_map(|it| reference(&variable["valueFrom"], *it, None, &place)));
        }
        for source in container["envFrom"].items() {
            let sources = [("configmaps", "configMapRef"), ("secrets", "secretRef")];
            let place = format!("the variables of container {}", name(container));
            found.extend(sources.iter().filter_map(|it| reference(source, *it, None, &place)));
        }
    }
    for volume in spec["volumes"].items().iter().filter(|volume| !name(volume).starts_with("kube-api-access-")) {
        let sources =
            [("configmaps", "configMap"), ("secrets", "secret"), ("persistentvolumeclaims", "persistentVolumeClaim")];
        let place = format!("the volume {}", name(volume));
        for source in std::iter::once(volume).chain(volume["projected"]["sources"].items()) {
            found.extend(sources.iter().filter_map(|it| reference(source, *it, Some(volume), &place)));
        }
    }
    found
}

fn reference<'a>(
    parent: &'a Value,
    (resource, field): (&'static str, &str),
    volume: Option<&'a Value>,
    place: &str,
) -> Option<Reference<'a>> {
    let source = parent.get(field)?;
    let name = ["name", "secretName", "claimName"].iter().find_map(|field| source[*field].as_str())?;
    let keys = std::iter::once(source).chain(source["items"].items()).filter_map(|it| it["key"].as_str()).collect();
    Some(Reference { resource, name, keys, is_optional: source["optional"] == true, volume, place: place.to_owned() })
}

/// Returns the faults of the references in `spec`, which is that of the examined pod or of a template.
pub fn check(exam: &mut Exam<'_>, spec: &Value) -> Vec<Fault> {
    let mut faults = Vec::new();
    let is_running = is_ready(exam.object);
    let mut all = of(spec);
    // The PVC of an ephemeral volume is named after the pod.
    let ephemeral =
        spec["volumes"].items().iter().filter(|it| it.get("ephemeral").is_some() && exam.object.kind() == "Pod");
    let claims: Vec<String> = ephemeral.map(|volume| format!("{}-{}", exam.object.name(), name(volume))).collect();
    all.extend(claims.iter().map(|name| Reference {
        resource: "persistentvolumeclaims",
        name,
        keys: Vec::new(),
        is_optional: false,
        volume: None,
        place: "an ephemeral volume".to_owned(),
    }));
    for reference in &all {
        let subject = exam.neighbor(reference.resource, reference.name);
        let place = &reference.place;
        let found = exam.view.get(&subject);
        if reference.is_optional && matches!(found, Ok(None)) {
            exam.note(format!("runs without the optional {}, which does not exist", subject.object));
            continue;
        }
        exam.link(&subject, reference.volume.map_or("env", name));
        let verb = match (is_running, reference.volume) {
            (true, _) => "could not start again, since it needs",
            (false, Some(_)) => "cannot mount",
            (false, None) => "needs",
        };
        let fault = Fault::new(format!("{verb} {} for {place}", subject.object));
        let fault = fault.reach(if is_running { Reach::Object } else { Reach::Traffic });
        match found {
            Err(_) => {}
            Ok(None) => faults.push(fault.towards(subject.clone()).because(subject)),
            Ok(Some(_)) if reference.resource == "persistentvolumeclaims" => {
                faults.push(
                    Fault::new(format!("needs {} for {place}", subject.object)).if_broken(subject, Reach::Traffic),
                );
            }
            Ok(Some(object)) => {
                faults.extend(missing_key(reference, object, fault).map(|it| it.towards(subject.clone())));
                faults.extend(missing_sub_path(reference, object, spec).map(|it| it.towards(subject.clone())));
                doubts(exam, reference, &subject, object);
            }
        }
    }
    faults
}

fn data_keys(object: &Value) -> impl Iterator<Item = &str> {
    keys(&object["data"]).chain(keys(&object["binaryData"]))
}

fn missing_key(reference: &Reference<'_>, object: &Value, fault: Fault) -> Option<Fault> {
    let key = reference.keys.iter().find(|key| !reference.is_optional && !data_keys(object).any(|it| it == **key))?;
    let remedy = match nearest(key, data_keys(object)) {
        Some(other) => format!("write {other} instead of {key}"),
        None => format!("add the key {key}, or use one of those that it has: {}", listed(data_keys(object))),
    };
    Some(Fault { summary: format!("{}, but that has no key {key}", fault.summary), ..fault }.remedy(remedy))
}

/// A `subPath` that the volume lacks is mounted as an empty directory, without any error.
fn missing_sub_path(reference: &Reference<'_>, object: &Value, spec: &Value) -> Option<Fault> {
    let volume = reference.volume?;
    let listed_items = volume.get("configMap").or(volume.get("secret"))?["items"].items();
    let files: Vec<&str> = match listed_items {
        [] => data_keys(object).collect(),
        some => some.iter().map(|item| item.str_at(&["path"])).collect(),
    };
    let exists =
        |path: &str| files.iter().any(|file| std::path::Path::new(file).starts_with(path.trim_start_matches("./")));
    let mount = mounts(spec, volume).find(|mount| !exists(mount.str_at(&["subPath"])))?;
    let path = mount.str_at(&["subPath"]);
    let at = mount.str_at(&["mountPath"]);
    let choice = nearest(path, files.iter().copied()).map_or_else(|| listed(&files), str::to_owned);
    let summary = format!("gets an empty directory at {at}: volume {} has no file {path}", name(volume));
    Some(Fault::new(summary).remedy(format!("set `subPath` to a file that it has: {choice}")))
}

fn mounts<'a>(spec: &'a Value, volume: &'a Value) -> impl Iterator<Item = &'a Value> {
    let all = containers(spec).flat_map(|container| container["volumeMounts"].items());
    all.filter(|mount| mount["name"] == volume["name"] && !matches!(mount.str_at(&["subPath"]), "" | "."))
}

fn doubts(exam: &mut Exam<'_>, reference: &Reference<'_>, subject: &Subject, object: &Value) {
    let pod = exam.object;
    let place = &reference.place;
    if reference.volume.is_none() {
        let is_used = |key: &&str| reference.uses(key);
        for key in keys_not_encoded(object).into_iter().filter(is_used) {
            exam.note(format!("gets binary data from key {key} of {}: {STRING_DATA_REMEDY}", subject.object));
        }
        for key in keys_with_newline(object).into_iter().filter(is_used) {
            exam.note(format!(
                "gets a value that ends with a newline from key {key} of {}: use `echo -n`",
                subject.object
            ));
        }
    }
    let is_copy = reference.volume.is_none_or(|volume| mounts(&pod["spec"], volume).next().is_some());
    let writes = object["metadata"]["managedFields"].items().iter().filter(|it| it["fieldsV1"].get("f:data").is_some());
    let changed = writes.filter_map(|write| time(&write["time"])).max();
    let statuses = pod["status"]["containerStatuses"].items().iter();
    let started = statuses.filter_map(|status| time(&status["state"]["running"]["startedAt"])).min();
    if is_copy && started.is_some() && changed > started {
        exam.note(format!(
            "started before {} was changed, and keeps the old value of {place} until it is restarted",
            subject.object
        ));
    }
}
