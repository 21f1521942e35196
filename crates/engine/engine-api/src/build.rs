//! The classic build endpoint, with the messages of Docker's classic builder.

use std::fs::File;
use std::path::Path;
use std::sync::{Arc, Mutex};

use coracle_builder::{Builder, Cancel, Context, Event, Options, Settings, Sink};
use coracle_engine::images::{CacheFilter, CacheLimits};
use coracle_engine::{Resources, parse};
use coracle_image::{Progress, Reference};
use coracle_json::json;
use coracle_tasks::locked;

use crate::Service;
use crate::error::{Error, Result, reject_settings};
use crate::http::{Output, Query, Request, Response, decode};
use crate::images::{self, credentials, progress};

/// How clients color a command's error output.
const RED: [&str; 2] = ["\x1b[91m", "\x1b[0m"];

pub(crate) fn build(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let options = options(&request.query)?;
    let mut settings = settings(&request.query)?;
    let all = credentials::by_registry(request.header("x-registry-config"))?;
    settings.credentials = Arc::new(move |image| credentials::for_image(&all, image));
    if request.query.text("version") == "2" {
        return crate::buildkit::build(service, request, options, settings);
    }

    let store = images::open(service)?.store;
    let cancel = Cancel::new()?;
    let client = request.client.clone();
    let output = request.output.clone();
    let tags = options.tags.clone();
    let sink = Messages { output: output.clone(), unsent: Mutex::default() };
    let built = client.cancel_if_gone(
        || cancel.cancel(),
        || {
            let context = match request.query.optional("remote") {
                Some(url) if Context::is_remote(url) => Context::remote(&store, url, &cancel)?,
                Some(url) => return Err(Error::invalid(format!("remote ({url}) could not be recognized as URL"))),
                None => {
                    let upload = images::spool(&store, request)?;
                    Context::from_archive(&store, &File::open(upload.path())?)?
                }
            };
            // Clients name the default too, which stands for any of its spellings.
            let file = request.query.optional("dockerfile").filter(|file| *file != "Dockerfile");
            let source = context.dockerfile(file.map(Path::new))?;
            let is_quiet = request.query.flag("q");
            let sink: &dyn Sink = if is_quiet { &Quiet } else { &sink };
            output.begin_messages();
            let builder = Builder { engine: &service.engine, images: &store, settings, sink, cancel: cancel.clone() };
            Ok(builder.build(&context, &source, options))
        },
    )?;
    match built {
        Ok(built) if request.query.flag("q") => output.message(&json!({"stream": format!("{}\n", built.image.id)}))?,
        Ok(built) => {
            output.message(&json!({"aux": {"ID": built.image.id}}))?;
            sink.line(&format!("Successfully built {:.12}", built.image.id.hex()));
            tags.iter().for_each(|tag| sink.line(&format!("Successfully tagged {}", tag.familiar())));
        }
        Err(error) => output.message(&failure(&error))?,
    }
    Ok(Response::default())
}

pub(crate) fn prune(service: &Service, request: &mut Request, _: &str) -> Result<Response> {
    let filters = CacheFilter::parse_all(&request.query.filters()?)?;
    let bytes = |name: &str| request.query.number::<u64>(name).map(Option::unwrap_or_default);
    let limits = CacheLimits {
        reserved: bytes("keep-storage")?.max(bytes("reserved-space")?),
        used_max: bytes("max-used-space")?,
        free_min: bytes("min-free-space")?,
    };

    let (removed, freed) = images::open(service)?.prune_build_cache(&filters, limits)?;
    Ok(Response::json(200, &json!({"CachesDeleted": removed, "SpaceReclaimed": freed})))
}

impl From<coracle_builder::Error> for Error {
    fn from(error: coracle_builder::Error) -> Self {
        Self::new(if error.is_invalid() { 400 } else { 500 }, error)
    }
}

fn options(query: &Query) -> Result<Options> {
    reject_settings(&[
        ("squash", query.flag("squash")),
        ("cgroupparent", query.optional("cgroupparent").is_some()),
        ("outputs", query.optional("outputs").is_some() && query.text("version") != "2"),
        ("ulimits in a build", query.json("ulimits")?.as_array().is_some_and(|limits| !limits.is_empty())),
        ("isolation", !["", "default"].contains(&query.text("isolation"))),
    ])?;
    images::check_platform(query)?;
    let tags = query.all("t").into_iter().map(|tag| Reference::parse_tag(&tag));
    Ok(Options {
        tags: tags.collect::<std::result::Result<_, _>>()?,
        target: query.optional("target").map(str::to_owned),
        platform: query.optional("platform").map(coracle_image::Platform::parse).transpose()?,
        build_args: query.map("buildargs")?,
        labels: query.map("labels")?,
        cache_from: decode(&query.json("cachefrom")?)?,
        no_cache: query.flag("nocache"),
        ..Options::default()
    })
}

fn settings(query: &Query) -> Result<Settings> {
    let extra_hosts = query.all("extrahosts").into_iter().map(|entry| parse::host_entry(&entry));
    let resources = Resources {
        memory: query.number("memory")?.unwrap_or(0),
        memory_swap: query.number("memswap")?.unwrap_or(0),
        cpu_shares: query.number("cpushares")?.unwrap_or(0),
        cpu_period: query.number("cpuperiod")?.unwrap_or(0),
        cpu_quota: query.number("cpuquota")?.unwrap_or(0),
        cpuset_cpus: query.text("cpusetcpus").to_owned(),
        cpuset_mems: query.text("cpusetmems").to_owned(),
        ..Resources::default()
    };
    let (network, endpoint) = parse::network(query.optional("networkmode").unwrap_or("default"));
    Ok(Settings {
        pull: query.flag("pull"),
        network,
        networks: endpoint.into_iter().collect(),
        extra_hosts: extra_hosts.collect::<std::result::Result<_, _>>()?,
        resources,
        shm_size: query.number("shmsize")?.filter(|size| *size > 0),
        ..Settings::default()
    })
}

/// Clients exit with the code of a failed command, and some look for this text.
fn failure(error: &coracle_builder::Error) -> coracle_json::Value {
    use coracle_dockerfile::Error::{At, Command};
    if let coracle_builder::Error::Dockerfile(At { error, .. }) = error
        && let Command { command, code } = &**error
    {
        let message = format!("The command '{command}' returned a non-zero code: {code}");
        return json!({"errorDetail": {"code": code, "message": message}, "error": message});
    }
    json!({"errorDetail": {"message": error.to_string()}, "error": error.to_string()})
}

struct Messages {
    output: Output,
    /// The start of a character that ended the last piece of stdout and of stderr.
    unsent: Mutex<[Vec<u8>; 2]>,
}

impl Messages {
    fn line(&self, text: &str) {
        self.text(&format!("{text}\n"));
    }

    fn text(&self, text: &str) {
        // A client that is gone cancels the build.
        self.output.message(&json!({"stream": text})).ok();
    }
}

impl Sink for Messages {
    fn event(&self, event: Event<'_>) {
        match event {
            Event::Started { stage: "", number, total, text, .. } => {
                self.line(&format!("Step {number}/{total} : {text}"))
            }
            Event::Started { stage, number, total, text, .. } => {
                self.line(&format!("Step {number}/{total} : [{stage}] {text}"));
            }
            Event::Cached { .. } => self.line(" ---> Using cache"),
            Event::Output { is_stderr, bytes, .. } => {
                let text = take_text(&mut locked(&self.unsent)[usize::from(is_stderr)], bytes);
                self.text(&if is_stderr { RED.join(&text) } else { text });
            }
            Event::Exited { .. } | Event::Finished { .. } | Event::PullFailed(_) => {}
            Event::Warning(text) => self.line(&format!("[Warning] {text}")),
            Event::Pulling(name) => self.output.try_message(&progress::pulling(name)),
            Event::Pulled(name, pulled) => {
                progress::pulled(name, pulled).iter().for_each(|it| self.output.try_message(it))
            }
        }
    }

    fn pull_progress(&self, _: &str) -> Progress {
        progress::layers(self.output.clone(), progress::PULL, None)
    }
}

struct Quiet;

impl Sink for Quiet {
    fn event(&self, _: Event<'_>) {}

    fn pull_progress(&self, _: &str) -> Progress {
        Progress::default()
    }
}

/// Appends `bytes` to `unsent`, and takes all but an incomplete last character.
fn take_text(unsent: &mut Vec<u8>, bytes: &[u8]) -> String {
    unsent.extend_from_slice(bytes);
    let incomplete = unsent.utf8_chunks().last().map_or(0, |chunk| chunk.invalid().len());
    let rest = unsent.split_off(unsent.len() - incomplete);
    String::from_utf8_lossy(&std::mem::replace(unsent, rest)).into_owned()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keeps_a_character_whole_across_pieces_of_output() {
        let mut unsent = Vec::new();
        assert_eq!([&b"a\xc3"[..], b"\xa9\xffb"].map(|bytes| take_text(&mut unsent, bytes)), ["a", "é\u{fffd}b"]);
    }

    #[test]
    fn rejects_what_it_cannot_do() {
        let status = |query| options(&Query::parse(query)).map(drop).map_err(|error| error.status);
        assert_eq!(status("t=a:1&rm=1&ulimits=null&buildargs={\"A\":null}&version=1&isolation=default"), Ok(()));
        assert_eq!(["outputs=[]", "squash=1", "t=A", "platform=x"].map(status), [400; 4].map(Err));
    }
}
