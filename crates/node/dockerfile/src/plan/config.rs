//! The instructions that change only the image configuration.

use coracle_image::{Healthcheck, ImageConfig, ProcessConfig};
use coracle_json::json;

use super::Input;
use crate::Result;
use crate::error::invalid;
use crate::parse::{json_array, split_first_word};

const SIGNALS: &str = "ABRT ALRM BUS CHLD CLD CONT FPE HUP ILL INT IO IOT KILL PIPE POLL PROF PWR QUIT SEGV STKFLT STOP \
    SYS TERM TRAP TSTP TTIN TTOU URG USR1 USR2 VTALRM WINCH XCPU XFSZ RTMIN RTMAX";

pub(super) fn apply(input: &Input<'_>, image: &mut ImageConfig) -> Result<()> {
    let instruction = input.instruction;
    let config = &mut image.config;
    let arguments = instruction.arguments.as_str();
    match instruction.keyword {
        "CMD" => config.cmd = command(arguments, config),
        "ENTRYPOINT" => config.entrypoint = command(arguments, config),
        "LABEL" => config.labels.extend(pairs(input)?),
        "MAINTAINER" => arguments.clone_into(&mut image.author),
        "ONBUILD" => config.on_build.push(instruction.with_heredocs(arguments)),
        "HEALTHCHECK" => config.healthcheck = Some(healthcheck(input)?),
        "STOPSIGNAL" => config.stop_signal = signal(input.expand(arguments)?)?,
        "USER" => config.user = input.expand(arguments)?,
        "SHELL" => {
            let shell = json_array(arguments).filter(|shell| !shell.is_empty());
            config.shell = shell.ok_or_else(|| invalid!(r#"SHELL takes a JSON array, such as ["/bin/bash", "-c"]"#))?;
        }
        "EXPOSE" => {
            for word in input.expand(arguments)?.split_whitespace() {
                config.exposed_ports.extend(ports(word)?.map(|port| (port, json!({}))));
            }
        }
        "VOLUME" => {
            for word in json_array(arguments).unwrap_or_else(|| input.words().into_iter().map(Into::into).collect()) {
                let path = Some(input.expand(&word)?).filter(|path| !path.is_empty());
                config.volumes.insert(path.ok_or_else(|| invalid!("VOLUME cannot be an empty string"))?, json!({}));
            }
        }
        keyword => return Err(invalid!("{keyword} is not allowed here")),
    }
    Ok(())
}

/// Returns the program and arguments of a command in the exec or the shell form.
pub(super) fn command(text: &str, config: &ProcessConfig) -> Vec<String> {
    json_array(text).unwrap_or_else(|| in_shell(text, config))
}

pub(super) fn in_shell(script: &str, config: &ProcessConfig) -> Vec<String> {
    let mut command = if config.shell.is_empty() { vec!["/bin/sh".into(), "-c".into()] } else { config.shell.clone() };
    command.push(script.to_owned());
    command
}

pub(super) fn set_variable(environment: &mut Vec<String>, name: &str, value: &str) {
    let variable = format!("{name}={value}");
    match environment.iter_mut().find(|existing| existing.split('=').next() == Some(name)) {
        Some(existing) => *existing = variable,
        None => environment.push(variable),
    }
}

/// Parses `NAME=VALUE ...` or the older `NAME VALUE`.
pub(super) fn pairs(input: &Input<'_>) -> Result<Vec<(String, String)>> {
    let keyword = input.instruction.keyword;
    let words = input.words();
    let pair = |name: &str, value: &str| match input.expand(name)? {
        name if name.is_empty() => Err(invalid!("{keyword} names cannot be blank")),
        name => Ok((name, input.expand(value)?)),
    };
    match words.as_slice() {
        [name] if !name.contains('=') => Err(invalid!("{keyword} {name} has no value: write {name}=VALUE")),
        [name, ..] if !name.contains('=') => Ok(vec![pair(name, input.instruction.arguments[name.len()..].trim())?]),
        _ => {
            let split = |word: &&str| match word.split_once('=') {
                Some((name, value)) => pair(name, value),
                None => Err(invalid!("no = in {word:?}: {keyword} takes NAME=VALUE, with quotes around spaces")),
            };
            words.iter().map(split).collect()
        }
    }
}

/// Expands `[[IP:]HOST_PORT:]PORT[-PORT][/PROTOCOL]`. An image cannot publish a port, so the host's part is only checked.
fn ports(word: &str) -> Result<impl Iterator<Item = String>> {
    let range = |text: &str| {
        let (first, last) = text.split_once('-').unwrap_or((text, text));
        Some(first.parse::<u16>().ok()?..=last.parse().ok()?).filter(|range| !range.is_empty())
    };
    let mut parts = word.rsplitn(3, ':');
    let [own, host, ip] = [(); 3].map(|()| parts.next().unwrap_or_default());
    let is_host_valid = (host.is_empty() || range(host).is_some())
        && (ip.is_empty() || ip.trim_matches(['[', ']']).parse::<std::net::IpAddr>().is_ok());
    let (own, protocol) = own.split_once('/').unwrap_or((own, ""));
    let protocol = if protocol.is_empty() { "tcp".to_owned() } else { protocol.to_ascii_lowercase() };
    match range(own) {
        Some(ports) if is_host_valid && ["tcp", "udp", "sctp"].contains(&protocol.as_str()) => {
            Ok(ports.map(move |port| format!("{port}/{protocol}")))
        }
        _ => Err(invalid!("invalid port {word:?}: EXPOSE takes PORT[-PORT][/PROTOCOL]")),
    }
}

fn signal(text: String) -> Result<String> {
    let upper = text.to_ascii_uppercase();
    let name = upper.trim_start_matches("SIG").split(['+', '-']).next().unwrap_or_default();
    if matches!(text.parse(), Ok(1..=64_u8)) || SIGNALS.split_whitespace().any(|signal| signal == name) {
        return Ok(text);
    }
    Err(invalid!("invalid signal {text:?}"))
}

fn healthcheck(input: &Input<'_>) -> Result<Healthcheck> {
    let (kind, command) = split_first_word(&input.instruction.arguments);
    let test = match (kind.to_ascii_uppercase().as_str(), json_array(command)) {
        ("NONE", _) if command.is_empty() => vec!["NONE".to_owned()],
        ("CMD", Some(words)) if !words.is_empty() => [vec!["CMD".to_owned()], words].concat(),
        ("CMD", None) if !command.is_empty() => vec!["CMD-SHELL".to_owned(), command.to_owned()],
        _ => return Err(invalid!("HEALTHCHECK takes NONE, or CMD and a command")),
    };
    let nanoseconds = |name: &str| {
        let Some(text) = input.flag(name)?.filter(|text| text != "0") else { return Ok(0) };
        // Go needs no digit before the point.
        let padded = if text.starts_with('.') { format!("0{text}") } else { text.clone() };
        let duration = padded.parse::<jiff::SignedDuration>().ok().filter(|duration| !duration.is_negative());
        let nanoseconds = duration.and_then(|duration| i64::try_from(duration.as_nanos()).ok());
        nanoseconds.ok_or_else(|| invalid!("--{name}={text} is not a duration such as 30s"))
    };
    let retries = input
        .flag("retries")?
        .map_or(Ok(0), |text| text.parse::<u32>().map_err(|_| invalid!("--retries={text} is not a number")))?;
    Ok(Healthcheck {
        test,
        interval: nanoseconds("interval")?,
        timeout: nanoseconds("timeout")?,
        start_period: nanoseconds("start-period")?,
        start_interval: nanoseconds("start-interval")?,
        retries: retries.into(),
    })
}
