//! `coracle status`: what was tried and found in a cluster, on one page.

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use clap::Args;
use coracle_client::Kubeconfig;
use coracle_insight::{Failing, counted};
use coracle_location::ClusterLocation;
use coracle_problems::Severity;
use coracle_status::{Depth, Status, Verdict};

const CAUSES_SHOWN_MAX: usize = 10;
const EVIDENCE_CHARS_MAX: usize = 300;

#[derive(Debug, Args)]
pub struct Options {
    #[command(flatten)]
    location: ClusterLocation,
    /// Output format [default: tables].
    #[arg(long, short, value_name = "FORMAT", value_parser = ["json"])]
    output: Option<String>,
}

pub async fn run(options: Options) -> Result<ExitCode> {
    let status = read(&options.location).await?;
    say!("{}", if options.output.is_some() { status.to_json()? } else { render(&status) }.trim_end());
    Ok(if status.healthy { ExitCode::SUCCESS } else { ExitCode::FAILURE })
}

/// Reads the data directory where it can, and otherwise only what the kubeconfig reaches.
async fn read(location: &ClusterLocation) -> Result<Status> {
    let data_dir = location.data_dir(coracle_instance::is_root());
    let is_readable = data_dir.as_ref().is_ok_and(|data_dir| data_dir.exists() && data_dir.pki("").read_dir().is_ok());
    if !is_readable && location.data_dir.is_none() {
        let paths = location.kubeconfig.clone().map_or_else(Kubeconfig::default_paths, |path| vec![path]);
        let dir = paths.first().and_then(|path| path.parent()).unwrap_or(Path::new("."));
        let context = location.context.as_deref();
        if let Ok(all) = Kubeconfig::load_all(&paths)
            && let Ok(config) = all.client_config(context, dir)
        {
            let local =
                coracle_bootstrap::data_dir_of(&all, context).map(|root| coracle_bootstrap::DataDir::new(&root));
            return Ok(Status::read_through_api(config, local.as_ref()).await);
        }
    }
    Status::read(&data_dir?, &[], Depth::FailingWork).await
}

fn render(status: &Status) -> String {
    let ready = |ready: bool| if ready { "Ready" } else { "NotReady" }.to_owned();
    let nodes = status.nodes.iter().map(|node| {
        let role = or_none(node.control_plane.then_some("control-plane"));
        let version = node.coracle_version.as_ref();
        [node.name.clone(), ready(node.ready), role, or_none(node.address), or_none(version)]
    });
    let servers = status.api_servers.iter().map(|server| [server.url.clone(), ready(server.ready)]);
    let leaders = status.leaders.iter().map(|leader| {
        let renewed = leader.renewed.map(|time| format!("{time:.0}"));
        [leader.lease.clone(), or_none(Some(&leader.holder).filter(|name| !name.is_empty())), or_none(renewed)]
    });
    let members = status.etcd_members.iter().map(|member| {
        let version = member.version.as_ref();
        let size = member.size_bytes.map(|bytes| format!("{} MiB", bytes >> 20));
        [member.name.as_str(), &member.id, &member.url, member.role, &or_none(version), &or_none(size)]
            .map(str::to_owned)
    });
    let certificates = status.certificates.iter().map(|certificate| {
        let expires = certificate.expires;
        [certificate.name.clone(), or_none(expires), or_none(expires.map(crate::commands::certs::time_left))]
    });
    let backups = status.last_backup.iter().map(|backup| {
        [backup.location.clone(), format!("{:.0}", backup.created), coracle_format::human_size(backup.bytes)]
    });
    let tables = [
        table(["NODE", "STATUS", "ROLES", "ADDRESS", "CORACLE"], nodes),
        table(["API SERVER", "STATUS"], servers),
        table(["LEASE", "LEADER", "RENEWED"], leaders),
        table(["ETCD MEMBER", "ID", "URL", "ROLE", "VERSION", "SIZE"], members),
        table(["CERTIFICATE", "EXPIRES", "RESIDUAL TIME"], certificates),
        table(["LAST BACKUP", "TAKEN", "SIZE"], backups),
        failing_work(&status.failing_work),
        findings("NOT CHECKED", status, Severity::Unknown),
        findings("WARNINGS", status, Severity::Warning),
        findings("PROBLEMS", status, Severity::Error),
    ];

    let tried = if status.tried.is_empty() { "nothing".to_owned() } else { status.tried.join("; ") };
    format!("{}Tried: {tried}.\n{}", tables.concat(), summary(status))
}

/// Says what was found. No check can show that the cluster is healthy, so this never says so.
fn summary(status: &Status) -> String {
    let count = |severity| status.findings_of(severity).count();
    let found = nonzero(&[
        (count(Severity::Error), "problem"),
        (count(Severity::Warning), "warning"),
        (status.failing_work.iter().map(Failing::count).sum(), "failing object"),
    ]);
    let unchecked = if count(Severity::Unknown) > 0 { " See NOT CHECKED for the rest." } else { "" };
    match status.verdict {
        Verdict::Broken => format!("Found {found}.{unchecked}"),
        Verdict::Unknown if !status.healthy => "The state of the cluster is unknown. See NOT CHECKED.".to_owned(),
        _ if found.is_empty() => format!("No problem was found.{unchecked}"),
        _ => format!("No problem was found, but see the {found} above.{unchecked}"),
    }
}

/// Lists counts with their nouns, as in `2 pods and 1 PVC`.
fn nonzero(counts: &[(usize, &str)]) -> String {
    let phrases = Vec::from_iter(counts.iter().filter(|it| it.0 > 0).map(|(count, noun)| counted(*count, noun)));
    match phrases.split_last() {
        Some((last, others)) if !others.is_empty() => format!("{} and {last}", others.join(", ")),
        _ => phrases.concat(),
    }
}

/// Lists the causes that affect the most objects, each with an object that shows it.
fn failing_work(causes: &[Failing]) -> String {
    let mut lines = Vec::new();
    for Failing { pods, workloads, claims, cause, .. } in causes.iter().take(CAUSES_SHOWN_MAX) {
        let counts = nonzero(&[(*pods, "pod"), (*workloads, "workload"), (*claims, "PVC")]);
        lines.push([format!("{counts}: {} {}", cause.subject.seen_from(""), cause.summary)]);
        lines.extend(cause.details.first().map(|evidence| [format!("    {evidence:.EVIDENCE_CHARS_MAX$}")]));
    }

    let rest = causes.iter().skip(CAUSES_SHOWN_MAX).map(Failing::count).sum();
    if rest > 0 {
        lines.push([format!("{} with other causes", counted(rest, "more object"))]);
    }
    table(["FAILING WORK (`coracle why -A` has the remedies)"], lines.into_iter())
}

/// Lists the causes. Those that follow each other with the same code and remedy share the line with these.
fn findings(title: &str, status: &Status, severity: Severity) -> String {
    let mut all = Vec::from_iter(status.findings_of(severity));
    all.sort_by(|one, other| one.code.cmp(&other.code));

    let mut lines = Vec::new();
    for group in all.chunk_by(|one, other| one.code == other.code && one.remedy == other.remedy) {
        lines.extend(group.iter().map(|finding| [finding.to_string()]));
        lines.extend(group.first().map(|finding| match finding.remedy.as_str() {
            "" => [format!("    {}", finding.code)],
            remedy => [format!("    {}: {remedy}", finding.code)],
        }));
    }
    table([title], lines.into_iter())
}

fn or_none(value: Option<impl ToString>) -> String {
    value.map_or_else(|| "<none>".to_owned(), |value| value.to_string())
}

/// Returns aligned columns and an empty line, or nothing if there are no rows.
fn table<const N: usize>(header: [&str; N], rows: impl Iterator<Item = [String; N]>) -> String {
    // Nodes choose their own annotations.
    let printable = |row: [String; N]| row.map(|cell| cell.replace(char::is_control, " "));
    let rows: Vec<[String; N]> = std::iter::once(header.map(str::to_owned)).chain(rows.map(printable)).collect();
    let widths: [usize; N] = std::array::from_fn(|column| rows.iter().map(|row| row[column].len()).max().unwrap_or(0));
    let line = |row: &[String; N]| {
        let cells = row.iter().zip(widths).map(|(cell, width)| cell.clone() + &" ".repeat(width - cell.len()));
        cells.collect::<Vec<_>>().join("   ").trim_end().to_owned() + "\n"
    };
    if rows.len() > 1 { rows.iter().map(line).collect::<String>() + "\n" } else { String::new() }
}

#[cfg(test)]
mod tests {
    use coracle_problems::Code;

    use super::*;

    #[test]
    fn the_last_lines_say_what_was_tried_and_found() {
        let tried = vec!["a pod".to_owned(), "DNS".to_owned()];
        let mut status = Status { healthy: true, verdict: Verdict::Healthy, tried, ..Status::default() };
        assert_eq!(render(&status), "Tried: a pod; DNS.\nNo problem was found.");

        status.findings.push(Code::NodePressure.because("full"));
        status.failing_work.extend((0..12).map(|_| Failing { pods: 2, claims: 1, ..Failing::default() }));
        let text = render(&status);
        assert!(text.contains("\n2 pods and 1 PVC:") && text.contains("\n6 more objects with other causes"), "{text}");
        assert!(
            text.ends_with("\nNo problem was found, but see the 1 warning and 36 failing objects above."),
            "{text}"
        );

        status.findings.extend([Code::DnsFailing.because("dead"), Code::NotChecked.because("etcd")]);
        status.verdict = Verdict::Broken;
        let expected = "Found 1 problem, 1 warning and 36 failing objects. See NOT CHECKED for the rest.";
        assert_eq!(summary(&status), expected);
    }
}
