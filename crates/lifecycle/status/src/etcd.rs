//! The members of etcd, and what their states mean for the cluster.

use std::collections::BTreeSet;

use anyhow::{Context as _, Result, anyhow};
use coracle_bootstrap::{DataDir, EtcdLocation, StackedMember};
use coracle_grpc::etcd_cluster::Member;
use coracle_storage::etcd::members::Members;

use super::{EtcdMember, NodeStatus};

const UNREACHABLE: &str = "unreachable";
const LEARNER: &str = "learner";

/// Returns no members for the embedded store.
pub(super) async fn read(data_dir: &DataDir) -> Result<Vec<EtcdMember>> {
    let Some(location) = EtcdLocation::load(data_dir)? else { return Ok(Vec::new()) };
    let members = Members::new(&location);
    let others = StackedMember::load(data_dir)?.map(|own| own.others);
    let mut listed = Err(anyhow!("no server is configured"));
    for url in location.servers.iter().chain(others.iter().flatten()) {
        listed = members.list(url).await.with_context(|| url.clone());
        if listed.is_ok() {
            break;
        }
    }
    let listed = match others {
        Some(others) if !others.is_empty() => listed.context(
            "no member responds: start the control planes; if all others are gone for good, stop Coracle here and run `coracle recover`",
        ),
        _ => listed,
    };
    let probes = listed?.into_iter().map(|member| probe(members.clone(), member));
    let mut all = probes.collect::<tokio::task::JoinSet<_>>().join_all().await;
    all.sort_by(|a, b| a.name.cmp(&b.name));
    Ok(all)
}

/// Returns what is wrong. Only for a stacked etcd does Coracle know the remedies.
pub(super) fn problems(members: &[EtcdMember], nodes: &[NodeStatus], is_stacked: bool) -> Vec<String> {
    let mut problems = Vec::new();
    for member in members {
        for error in &member.errors {
            let remedy = remedy(member, error, nodes).filter(|_| is_stacked).map(|text| format!(": {text}"));
            let name = &member.name;
            let id = &member.id;
            let error = error.trim();
            problems.push(format!("etcd member {name} ({id}): {error}{}", remedy.unwrap_or_default()));
        }
    }
    if !is_stacked || members.is_empty() {
        return problems;
    }
    let (voters, running) = count(members);
    if running <= voters / 2 {
        problems.push(format!(
            "etcd has no quorum with {running} of {voters} members: start the others; if they are gone for good, stop \
             Coracle on the remaining ones and run `coracle recover` on one"
        ));
    }
    let has_member = |node: &NodeStatus| members.iter().any(|member| member.name == node.name);
    problems.extend(nodes.iter().filter(|node| node.control_plane && !has_member(node)).map(|node| {
        format!(
            "control plane {0} is not a member of etcd: stop Coracle on it, run `coracle recover --rejoin` and start it; \
             if it is gone for good, run `kubectl delete node {0}`",
            node.name
        )
    }));
    problems
}

/// Returns the risks of a cluster that works.
pub(super) fn warnings(members: &[EtcdMember]) -> Vec<String> {
    let (voters, running) = count(members);
    let mut warnings = Vec::new();
    if running == voters / 2 + 1 {
        let remedy = if running < voters { "start or replace the others" } else { "three members survive one failure" };
        warnings.push(format!(
            "the next failure of an etcd member loses the quorum, with {running} of {voters} running: {remedy}"
        ));
    }
    let versions: BTreeSet<&str> = members.iter().filter_map(|member| member.version.as_deref()).collect();
    if versions.len() > 1 {
        let versions = Vec::from_iter(versions).join(", ");
        warnings.push(format!("etcd's members run different versions ({versions}): finish the upgrade"));
    }
    warnings
}

/// Returns how many members vote, and how many of those respond.
fn count(members: &[EtcdMember]) -> (usize, usize) {
    let voters = || members.iter().filter(|member| member.votes);
    (voters().count(), voters().filter(|member| member.role != UNREACHABLE).count())
}

fn remedy(member: &EtcdMember, error: &str, nodes: &[NodeStatus]) -> Option<String> {
    let name = &member.name;
    let id = &member.id;
    Some(match member.role {
        UNREACHABLE if nodes.iter().any(|node| node.name == *name) => {
            format!("start Coracle on it; if it is gone for good, run `kubectl delete node {name}`")
        }
        UNREACHABLE => format!("unless it is joining or being removed, run `etcdctl member remove {id}`"),
        _ if error.contains("NOSPACE") => {
            "delete objects; Coracle then frees the space and clears the alarm".to_owned()
        }
        _ if error.contains("CORRUPT") => {
            "run `coracle recover --rejoin` on the member in the alarm, and then `etcdctl alarm disarm`".to_owned()
        }
        _ => return None,
    })
}

async fn probe(members: Members, member: Member) -> EtcdMember {
    let url = member.client_urls.first().cloned().unwrap_or_default();
    let status = if url.is_empty() { Err(anyhow!("it has not started")) } else { members.status(&url).await };
    let (role, errors) = match &status {
        Ok(status) if status.is_learner => (LEARNER, status.errors.clone()),
        Ok(status) => (if status.leader == member.id { "leader" } else { "follower" }, status.errors.clone()),
        Err(error) => (UNREACHABLE, vec![format!("{error:#}")]),
    };
    let (version, size_bytes) = status.ok().map(|status| (status.version, status.db_size)).unzip();
    let id = format!("{:x}", member.id);
    let votes = !member.is_learner;
    EtcdMember { name: member.name, id, url, role, votes, version, size_bytes, errors }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One letter for each member: running, down, or a learner.
    fn members(states: &str) -> Vec<EtcdMember> {
        let member = |(index, state): (usize, char)| EtcdMember {
            name: format!("c{index}"),
            id: index.to_string(),
            url: String::new(),
            role: if state == 'd' { UNREACHABLE } else { "follower" },
            votes: state != 'l',
            version: None,
            size_bytes: None,
            errors: Vec::from_iter((state == 'd').then(|| "no response".to_owned())),
        };
        states.chars().enumerate().map(member).collect()
    }

    #[test]
    fn warns_when_the_next_failure_loses_the_quorum() {
        for states in ["r", "rr", "rrl", "rrd", "rrrd", "rrrdd"] {
            assert!(warnings(&members(states)).concat().starts_with("the next failure"), "{states}");
        }
        for states in ["", "rrr", "rrrr", "rrrrd", "rdd"] {
            assert_eq!(warnings(&members(states)), [""; 0], "{states}");
        }
    }

    #[test]
    fn each_problem_has_its_remedy() {
        let node = |name: &str| NodeStatus {
            name: name.to_owned(),
            ready: true,
            control_plane: true,
            address: None,
            ..NodeStatus::default()
        };
        let nodes = ["c0", "c1", "c9"].map(node);
        let found = problems(&members("rdd"), &nodes, true);
        let remedies = ["kubectl delete node c1", "etcdctl member remove 2", "`coracle recover`", "recover --rejoin"];
        assert_eq!(found.len(), remedies.len(), "{found:?}");
        assert!(found.iter().zip(remedies).all(|(problem, remedy)| problem.contains(remedy)), "{found:?}");
        assert_eq!(problems(&members("rd"), &nodes, false), ["etcd member c1 (1): no response"]);
    }
}
