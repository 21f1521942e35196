//! Explains a container that waits, crashes or was restarted, from its status, events and last log lines.

use std::path::Path;

use coracle_api_meta::{ObjectExt as _, Value};

use super::exam::{Exam, Fault, RECENT_SECONDS, event_line, last_seen};
use super::facts::{Answer, Known, View, Want};
use super::fields::{arguments, command_line, controller, message, name, remedy_for, span, texts, time};
use super::restart::{self, Evidence, was_lost};
use super::{environment, image, mounts, probes};

pub const LOG_HEADING: &str = "Last lines of ";

const CONFIGURATION: &[(&str, &str)] = &[
    ("image will run as root", "set `securityContext.runAsUser` to a user other than 0, or remove `runAsNonRoot`"),
    ("non-numeric user", "set `securityContext.runAsUser` to that user's number"),
    ("breaks non-root policy", "set `runAsUser` to a user other than 0, or remove `runAsNonRoot`"),
    ("couldn't find key", "add that key, or correct the reference to it"),
    ("secret \"|configmap \"", "create the ConfigMap or Secret that is named there, or correct its name"),
];
const START: &[(&str, &str)] = &[
    ("exec format error", "use an image for the node's architecture, or begin the script with a `#!` line"),
    ("not a directory|is a directory", "to mount one file, give its path as `mountPath` and its key as `subPath`"),
    ("executable file not found", "correct `command`: the image has no such program in its PATH"),
    ("no command specified", "set `command`: the image has no entrypoint"),
    (
        "no such file or directory",
        "correct `command`: the image lacks that file or its interpreter, or a volume hides it",
    ),
];
const NOT_EXECUTABLE: &str =
    "make the program executable for the container's user; a ConfigMap needs `defaultMode: 0755`";
const NO_DOCKER: &str = "a node has no Docker daemon: use the program's Kubernetes mode, or serve Docker's API on the \
                         node with --docker-socket, which shows no pods";
const LOG: &[(&str, &str)] = &[
    ("cannot connect to the docker daemon at unix|docker.sock: connect: connection refused", NO_DOCKER),
    ("exec format error", "use an image for the node's architecture, or begin the script with a `#!` line"),
    (
        "read-only file system",
        "mount an emptyDir where it writes: `readOnlyRootFilesystem`, ConfigMaps and Secrets forbid it",
    ),
    (
        "address already in use|address in use",
        "give each container another port: the containers of a pod share their ports",
    ),
    ("bind: permission denied|bind() to", "listen on a port above 1023, or add the capability NET_BIND_SERVICE"),
    (
        "cannot list resource|cannot get resource|cannot create resource|cannot watch resource",
        "bind a Role with that verb and resource to the pod's ServiceAccount",
    ),
    ("permission denied", "let the container's user use that file, or set `securityContext.runAsUser` to its owner"),
];
const PREPARATION: &[(&str, &str)] = &[
    ("docker.sock is not a", NO_DOCKER),
    ("is not a socket file", "start the program that serves this socket on the node, or correct the path"),
    ("is not a file", "create that file on the node, correct the path, or mount the file from a ConfigMap"),
    ("is not a character device|is not a block device", "run the pod on a node that has this device"),
    (
        "hostpath type check failed",
        "create that path on the node, or change the volume's `type`, as to DirectoryOrCreate",
    ),
    ("multi-attach", "stop the other pod that uses the volume; for a Deployment, set `strategy.type: Recreate`"),
    ("not found in the list of registered csi drivers", "install that CSI driver on the node, or correct its name"),
    ("references non-existent", "add that key, or correct `items` of the volume"),
    ("secret \"|configmap \"", "create the ConfigMap or Secret that is named there, or correct its name"),
    ("no runtime for|runtime handler", "configure that handler on the node, or remove `runtimeClassName`"),
];

/// A container of the examined pod.
pub struct Container<'a> {
    pub spec: &'a Value,
    pub status: &'a Value,
    pub is_init: bool,
}

impl Container<'_> {
    pub fn name(&self) -> &str {
        name(self.spec)
    }

    pub fn is_running(&self) -> bool {
        self.status["state"].get("running").is_some()
    }

    pub fn has_succeeded(&self) -> bool {
        self.status["state"]["terminated"]["exitCode"] == 0
    }

    /// Whether it runs, or has run and waits only for its next start.
    pub fn has_started(&self) -> bool {
        matches!(self.status.str_at(&["state", "waiting", "reason"]), "" | "CrashLoopBackOff")
    }

    /// Returns the last lines of its current run, or of the previous one while it waits.
    pub fn last_log<'a>(&self, view: &View<'a>, pod: &Value) -> Option<&'a str> {
        self.read_log(view, pod, self.status["state"].get("waiting").is_some()).ok()
    }

    fn read_log<'a>(&self, view: &View<'a>, pod: &Value, previous: bool) -> Known<'a, &'a str> {
        let want = Want::Log { pod: view.subject_of(pod), container: self.name().to_owned(), previous };
        Ok(if let Answer::Text(text) = view.answer(want)? { text } else { "" })
    }

    /// Whether it must finish before the next containers start. A sidecar need not.
    pub fn must_finish(&self) -> bool {
        self.is_init && self.spec["restartPolicy"] != "Always"
    }

    fn title(&self) -> String {
        format!("{}container {}", if self.must_finish() { "init " } else { "" }, self.name())
    }

    /// Returns its events, oldest first.
    pub fn events<'a>(&self, exam: &mut Exam<'a>) -> Vec<&'a Value> {
        let mut events = exam.events();
        let path = format!("{{{}}}", self.name());
        events.retain(|event| event.str_at(&["involvedObject", "fieldPath"]).ends_with(&path));
        events
    }
}

/// Returns the containers that have a status, init containers first.
pub fn all(pod: &Value) -> impl Iterator<Item = Container<'_>> {
    let lists = [("initContainers", "initContainerStatuses", true), ("containers", "containerStatuses", false)];
    lists.into_iter().flat_map(move |(specs, statuses, is_init)| {
        pod["spec"][specs].items().iter().filter_map(move |spec| {
            let status = pod["status"][statuses].items().iter().find(|status| status["name"] == spec["name"])?;
            Some(Container { spec, status, is_init })
        })
    })
}

/// Returns the container that best explains why a pod is not ready.
pub fn most_telling(pod: &Value) -> Option<Container<'_>> {
    let may_finish = |it: &Container<'_>| it.is_init || pod["spec"]["restartPolicy"] != "Always";
    let stuck = all(pod).filter(|it| it.status["ready"] != true && !(it.has_succeeded() && may_finish(it)));
    stuck.min_by_key(|it| match it.status.str_at(&["state", "waiting", "reason"]) {
        "ContainerCreating" | "PodInitializing" => 2,
        _ => u8::from(it.is_running()),
    })
}

pub fn examine(exam: &mut Exam<'_>, container: &Container<'_>) -> Fault {
    let state = &container.status["state"];
    let title = container.title();
    let said = message(&state["waiting"]);
    let ended = state.get("terminated").or(container.status["lastState"].get("terminated"));
    match (state.str_at(&["waiting", "reason"]), ended) {
        ("ErrImagePull" | "ImagePullBackOff" | "InvalidImageName" | "ErrImageNeverPull" | "ImageInspectError", _) => {
            image::examine(exam, container)
        }
        ("CreateContainerConfigError", _) => {
            let fault = Fault::new(format!("cannot configure {title}: {said}"));
            match mounts::refused_host_path(exam.object, container.spec, &said) {
                Some(cause) => fault.explained_by(cause),
                None => fault.remedies(remedy_for(&said, CONFIGURATION)),
            }
        }
        ("CreateContainerError" | "RunContainerError", _) => cannot_start(exam, container, &said),
        ("PostStartHookError", _) => failed_hook(container).details([said]),
        _ if container.is_running() => restarts(exam, container).unwrap_or_else(|| running(exam, container)),
        ("" | "CrashLoopBackOff", Some(_)) if lacks_image(exam, container) => image::examine(exam, container),
        ("" | "CrashLoopBackOff", Some(ended)) if was_lost(ended) => interrupted(exam, container),
        ("" | "CrashLoopBackOff", Some(ended)) => crash(exam, container, ended),
        (reason, _) => preparing(exam, container, reason).details([said]),
    }
}

/// Explains a running container that has ended not long ago. Older restarts become a note.
pub fn restarts(exam: &mut Exam<'_>, container: &Container<'_>) -> Option<Fault> {
    let ended = container.status["lastState"].get("terminated")?;
    let ago = exam.view.age(&ended["finishedAt"]);
    let count = container.status["restartCount"].as_i64().unwrap_or(0);
    let sandbox_event = exam.events().into_iter().rfind(|event| event["reason"] == "SandboxChanged");
    let evidence = Evidence {
        was_killed: probes::killer(exam, container, ended).is_some(),
        sandbox_changed: sandbox_event.and_then(|event| time(last_seen(event))),
    };
    let until = restart::counts_until(exam.object, container.status, evidence);
    let when = ago.map(|ago| format!(" {} ago", span(ago))).unwrap_or_default();
    if until.is_some_and(|until| exam.view.now().as_second() <= until.as_second()) {
        return Some(crash(exam, container, ended).details([format!("It runs again, after it ended{when}.")]));
    }
    let title = container.title();
    let reason = ended.str_at(&["reason"]);
    let code = &ended["exitCode"];
    exam.note(format!("had {title} end{when} with {reason}, code {code} (restarts: {count})"));
    None
}

/// Whether the latest attempt to start the container has failed at its image. The status may show only the run before.
fn lacks_image(exam: &mut Exam<'_>, container: &Container<'_>) -> bool {
    let is_success = |event: &Value| matches!(event.str_at(&["reason"]), "Pulled" | "Created" | "Started");
    let last = container.events(exam).into_iter().rfind(|event| is_success(event) || image::is_failure(event));
    last.is_some_and(image::is_failure)
}

/// Explains a container that has not started again since its node did.
fn interrupted(exam: &mut Exam<'_>, container: &Container<'_>) -> Fault {
    let summary = format!("lost {} when its node or runtime was restarted", container.title());
    if exam.object["spec"]["restartPolicy"] == "Never" {
        return Fault::new(summary).remedy("create the pod again: `restartPolicy: Never` keeps it from starting");
    }

    let warnings = exam.warnings(RECENT_SECONDS);
    let remedy = remedy_for(&warnings.join("\n"), PREPARATION).unwrap_or("wait: the kubelet starts it again");
    Fault::new(format!("{summary}, and it has not started again")).details(warnings).remedy(remedy)
}

fn running(exam: &mut Exam<'_>, container: &Container<'_>) -> Fault {
    let fault = if container.must_finish() {
        let since = exam.view.age(&container.status["state"]["running"]["startedAt"]).unwrap_or_default();
        Fault::new(format!("waits for its {}, which has not finished", container.title()))
            .details([format!("It has run for {}. The other containers start when it exits with 0.", span(since))])
    } else {
        probes::not_passed(exam, container)
    };
    let fault = fault.details(log(exam, container, false));
    environment::explain(exam, container.spec, fault)
}

/// Explains a container that has not been created yet.
fn preparing(exam: &mut Exam<'_>, container: &Container<'_>, reason: &str) -> Fault {
    let steps = ["FailedMount", "FailedMapVolume", "FailedAttachVolume", "FailedCreatePodSandBox", "Pulling", "Pulled"];
    let last = exam.events().into_iter().rfind(|event| steps.contains(&event.str_at(&["reason"])));
    let failure = |summary: &str, event: &Value| {
        Fault::new(summary).details([event_line(event)]).remedies(remedy_for(&message(event), PREPARATION))
    };
    match last.map(|event| (event.str_at(&["reason"]), event)) {
        Some(("Pulling", event)) => {
            let since = span(exam.view.age(last_seen(event)).unwrap_or_default());
            Fault::new(format!("is waiting for a download: {}", message(event)))
                .details([format!("The pull began {since} ago, and has neither finished nor failed.")])
        }
        Some(("FailedCreatePodSandBox", event)) => failure("cannot get its sandbox", event),
        Some((step, event)) if step != "Pulled" => failure("cannot mount its volumes", event),
        _ => Fault::new(format!("is starting {}: {reason}", container.title())).details(exam.warnings(RECENT_SECONDS)),
    }
}

fn cannot_start(exam: &mut Exam<'_>, container: &Container<'_>, said: &str) -> Fault {
    let fault = Fault::new(format!("cannot start {}: {said}", container.title()));
    if let Some(cause) = mounts::refused_host_path(exam.object, container.spec, said) {
        return fault.explained_by(cause);
    }

    if let Some(cause) = mounts::missing_host_file(exam.object, container.spec, said) {
        return fault.explained_by(cause);
    }

    let is_not_executable = said.contains("exec") && said.to_lowercase().contains("permission denied");
    // The creation of a container opens files of the node, and runs no command yet.
    let lacks_node_file = container.status["state"]["waiting"]["reason"] == "CreateContainerError"
        && !said.contains("exec")
        && said.contains("no such file");
    let general =
        if lacks_node_file { None } else { remedy_for(said, START).or(is_not_executable.then_some(NOT_EXECUTABLE)) };
    let command = texts(&container.spec["command"]).next();
    let first_argument = texts(&container.spec["args"]).next();
    let fault = match command.or(first_argument).filter(|program| program.contains(' ') && said.contains(*program)) {
        Some(line) => fault.remedy(format!("{line:?} is taken as one program: make each word an item, or use `sh -c`")),
        None => fault.remedies(hiding_volume(container, said).or_else(|| general.map(str::to_owned))),
    };
    environment::explain(exam, container.spec, fault)
}

/// Returns a remedy if a volume is mounted over the directory of a program that was not found.
fn hiding_volume(container: &Container<'_>, said: &str) -> Option<String> {
    let program = said.split_once("exec: \"")?.1.split('"').next()?;
    let places = match said.contains("executable file not found") {
        true => vec!["/bin", "/sbin", "/usr/bin", "/usr/sbin", "/usr/local/bin"],
        false => Vec::from_iter(said.contains("no such file or directory").then_some(program)),
    };
    let covers = |mount: &&Value| places.iter().any(|it| Path::new(it).starts_with(mount.str_at(&["mountPath"])));
    let mount = container.spec["volumeMounts"].items().iter().find(covers)?;
    let volume = name(mount);
    let path = mount.str_at(&["mountPath"]);
    Some(format!(
        "volume {volume} hides the image's files in {path}: mount it elsewhere or with `subPath`, or correct `command`"
    ))
}

fn failed_hook(container: &Container<'_>) -> Fault {
    Fault::new(format!("is crashing: the postStart hook of {} fails", container.title()))
        .remedy("correct `lifecycle.postStart`: the container is killed when it fails")
}

fn crash(exam: &mut Exam<'_>, container: &Container<'_>, ended: &Value) -> Fault {
    if ended["reason"] == "StartError" || ended["reason"] == "ContainerCannotRun" {
        return cannot_start(exam, container, &message(ended));
    }
    let log = log(exam, container, container.status["state"].get("terminated").is_none());
    let title = container.title();
    let code = &ended["exitCode"];
    let restarts = &container.status["restartCount"];
    let verb = if exam.object["spec"]["restartPolicy"] == "Never" { "has failed" } else { "is crashing" };
    let fault = |what: &str| Fault::new(format!("{verb}: {title} {what} (restarts: {restarts})"));
    let since_start = |event: &&Value| time(last_seen(event)) >= time(&ended["startedAt"]);
    let fault = if ended["reason"] == "OOMKilled" {
        fault("was killed for lack of memory").remedy(match container.spec["resources"]["limits"]["memory"].as_str() {
            Some(limit) => format!("raise its memory limit (now {limit}), or make it use less"),
            None => "it has no limit, so the node ran out: give it a memory request, or make it use less".to_owned(),
        })
    } else if let Some(probe) = probes::killer(exam, container, ended) {
        probes::explain(exam, container, probe, fault(&format!("is restarted by its {} probe", probe.to_lowercase())))
    } else if container.events(exam).into_iter().filter(since_start).any(|it| it["reason"] == "FailedPostStartHook") {
        failed_hook(container)
    } else {
        let remedy = exit_remedy(exam.object, container, code.as_i64().unwrap_or_default(), &log.join("\n"));
        fault(&format!("exited with code {code}")).remedies(remedy)
    };
    let fault = fault.details([message(ended)]).details(log);
    if ended["reason"] == "OOMKilled" { fault } else { environment::explain(exam, container.spec, fault) }
}

fn exit_remedy(pod: &Value, container: &Container<'_>, code: i64, log: &str) -> Option<&'static str> {
    let words: Vec<&str> = command_line(container.spec).collect();
    let is_local = |line: &&str| line.contains("127.0.0.1") || line.contains("localhost");
    match code {
        _ if matches!(words[..], [shell, "-c", word, _, ..] if shell.ends_with("sh") && !word.contains(' ')) => {
            Some("`sh -c` runs only the next item: put the whole command line into one string")
        }
        0 if controller(pod).is_none() => Some("keep its process in the foreground, or set `restartPolicy: Never`"),
        0 => Some("keep its process in the foreground, or run it as a Job"),
        126 => Some("make the program in its command executable; a ConfigMap needs `defaultMode: 0755`"),
        127 => Some("correct its command: the image lacks a program that it runs, or a volume hides it"),
        _ if log.lines().filter(is_local).any(|line| line.to_lowercase().contains("refused")) => {
            Some("localhost is the pod itself: to reach another pod, use the name of its Service")
        }
        _ => remedy_for(log, LOG),
    }
}

fn log(exam: &Exam<'_>, container: &Container<'_>, previous: bool) -> Vec<String> {
    let name = container.name();
    match container.read_log(exam.view, exam.object, previous) {
        Ok(text) if !text.is_empty() => {
            let flag = if previous { " -p" } else { "" };
            let heading = format!("{LOG_HEADING}`kubectl logs {} -c {name}{flag}`:", arguments(exam.object));
            std::iter::once(heading).chain(text.lines().map(|line| format!("| {line}"))).collect()
        }
        Ok(_) => vec!["Its log is empty.".to_owned()],
        Err(reason) => vec![format!("Its log cannot be read: {reason}")],
    }
}
