use clap::{CommandFactory as _, Parser};
use coracle_controllers::{Choice as ControllerChoice, Controller, Settings as ControllerSettings};

use super::*;

#[derive(Parser)]
struct Arguments {
    #[command(subcommand)]
    command: Command,
}

/// Parses a command line in which `FILE` stands for a file with the content `config` and `DIR` for its directory.
fn parse(line: &str, config: &str) -> Result<(Component, Vec<String>), String> {
    let dir = tempfile::tempdir().expect("directory");
    let file = dir.path().join("config.yaml");
    let dir = dir.path().to_str().expect("UTF-8");
    std::fs::write(&file, config).expect("write");
    let expand = |word: &str| word.replace("FILE", "DIR/config.yaml").replace("DIR", dir);
    let words: Vec<String> = line.split_whitespace().map(expand).collect();
    let shorten = |message: String| message.replace(&format!("{dir}/"), "");
    let translated = translate(&words[0], &words[1..]).expect("a component").map_err(shorten)?;
    let arguments = ["coracle".to_owned(), words[0].clone()].into_iter().chain(translated.arguments);
    let parsed = Arguments::try_parse_from(arguments).map_err(|error| error.to_string())?;
    let component = parsed.command.component().map_err(|error| format!("{error:#}"))?;
    Ok((component, translated.warnings.into_iter().map(shorten).collect()))
}

const KUBELET: &str = "apiVersion: kubelet.config.k8s.io/v1beta1\nkind: KubeletConfiguration\n";
const SCHEDULER: &str = "apiVersion: kubescheduler.config.k8s.io/v1\nkind: KubeSchedulerConfiguration\n";

#[test]
fn flags_override_the_kubelet_configuration() {
    let config = format!(
        "{KUBELET}authentication: {{anonymous: {{enabled: false}}, webhook: {{cacheTTL: 0s}}, x509: {{clientCAFile: ca.pem}}}}
cgroupDriver: systemd
clusterDNS: [10.32.0.10, 10.32.0.11]
evictionHard: {{memory.available: 1Mi, nodefs.available: 7%}}
kubeReserved: {{cpu: 100m}}
cpuManagerPolicy: static
shutdownGracePeriodByPodPriority: [{{priority: -5, shutdownGracePeriodSeconds: 9}}]
maxPods: 16
tracing: {{samplingRatePerMillion: 1}}
port: 1234
registerWithTaints: [{{key: a, effect: NoSchedule}}]
resolvConf: ''"
    );
    let parsed = parse("kubelet --config FILE --data-dir DIR --port 4321 -v 2 --pod-max-pids -1", &config);
    let (Component::Kubelet(kubelet), warnings) = parsed.expect("valid") else { panic!("another component") };
    let settings = &kubelet.node.kubelet;
    assert_eq!((kubelet.listen.port(), settings.pods_max, settings.cluster_dns.len()), (4321, 16, 2));
    assert_eq!(settings.eviction.hard.values().take(2).map(ToString::to_string).collect::<Vec<_>>(), ["1Mi", "7%"]);
    assert_ne!(settings.cpu_policy, coracle_kubelet::CpuPolicy::None);
    assert_eq!(settings.shutdown_periods, [(-5, std::time::Duration::from_secs(9))].into());
    assert_eq!((settings.reserved.cpu_millis, settings.taints.len()), (100, 1));
    assert_eq!(settings.resolv_conf.to_str(), Some("/dev/null"));
    assert_eq!(kubelet.client_ca_file, Some(kubelet.data_dir.root().join("ca.pem")));
    let expected = ["config.yaml: tracing.samplingRatePerMillion has no effect: the field is unknown or not supported"];
    assert_eq!(warnings, expected);
}

#[test]
fn reads_the_scheduler_configuration() {
    let config = format!("{SCHEDULER}leaderElection: {{leaseDuration: 1m}}\nprofiles: [{{schedulerName: other}}]");
    let (Component::Scheduler(scheduler), _) = parse("scheduler --config=FILE", &config).expect("valid") else {
        panic!("another component")
    };
    let lease = scheduler.election.expect("elects by default").lease_duration;
    assert_eq!((scheduler.settings.scheduler_names(), lease.as_secs()), (vec!["other"], 60));
}

#[test]
fn the_controller_manager_takes_its_tuning_flags() {
    let settings = |flags: &str| {
        let parsed = parse(&format!("controller-manager {flags}"), "").expect("valid");
        let (Component::ControllerManager(manager), warnings) = parsed else { panic!("another component") };
        assert_eq!(warnings, [""; 0]);
        manager.settings
    };
    let mut expected = ControllerSettings::default();
    assert_eq!(settings(""), expected);

    expected.nodes.grace_period = std::time::Duration::from_secs(20);
    expected.nodes.eviction_rate = 2.5;
    expected.node_sync_period = std::time::Duration::from_secs(5);
    expected.finished_pods_max = None;
    expected.workers.insert(Controller::Replication, 7);
    expected.controllers.insert(0, ControllerChoice::Disable(Controller::GarbageCollector));
    let flags = "--node-monitor-grace-period 20s --node-eviction-rate=2.5 --terminated-pod-gc-threshold -1
        --node-monitor-period=5s --concurrent_rc_syncs=7 --enable-garbage-collector=False";
    assert_eq!(settings(flags), expected);
}

#[test]
fn agents_check_the_kubelet_flags_that_they_do_not_implement() {
    let strip = |line: &str| {
        let mut arguments = line.split(' ').map(str::to_owned).collect();
        strip_agent_kubelet_flags(&mut arguments).map(|warnings| (arguments.join(" "), warnings.len()))
    };
    let line =
        "--fail-swap-on false --hairpin-mode none --register-node host:1 --feature-gates ImageVolume=true --log a";
    assert_eq!(strip(line), Ok(("--fail-swap-on=false host:1 --log a".to_owned(), 1)));
    assert!(strip("--register-node=false").is_err_and(|error| error.contains("always registers")));
}

#[test]
fn every_field_of_the_kubelet_is_a_flag_of_agents_or_unsupported() {
    let command =
        <crate::flags::agent_kubelet::AgentKubeletFlags as clap::Args>::augment_args(clap::Command::new("up"));
    let compat = tables::AGENT_KUBELET_FILE;
    for (field, flag) in compat.config_file.expect("a file").fields().filter(|(_, flag)| *flag != "feature-gates") {
        let mut names = command.get_arguments().filter_map(clap::Arg::get_long);
        let is_flag = names.any(|name| name.trim_start_matches("kubelet-") == flag);
        let is_unsupported = compat.unsupported.iter().copied().flatten().any(|rule| rule.flags.contains(&flag));
        assert!(is_flag != is_unsupported, "{field}");
    }
}

#[test]
fn rejects_by_name() {
    let no_server = format!("{KUBELET}enableServer: false");
    let plugins = format!("{SCHEDULER}profiles: [{{plugins: {{score: {{enabled: [{{name: Coscheduling}}]}}}}}}]");
    for (line, config, message) in [
        ("kubelet --config FILE", no_server.as_str(), "enableServer=false is not supported"),
        ("kubelet --config FILE", SCHEDULER, "expected apiVersion kubelet.config.k8s.io/v1beta1"),
        ("kubelet --config FILE", "a: 1\na: 2", "already set"),
        ("kubelet --config DIR/missing", "", "--config missing: No such file"),
        ("kubelet --data-dir DIR --eviction-hard memory.available<x", "", "--eviction-hard"),
        ("kubelet --no-such-flag=1", "", "--no-such-flag"),
        (
            "scheduler --config FILE",
            plugins.as_str(),
            "profiles[0].plugins.score: the plugin \"Coscheduling\" is unknown",
        ),
        ("scheduler --leader-elect-renew-deadline 1m", "", "leaseDuration must be greater"),
        ("controller-manager --controllers=*,-jobs", "", "not in the list of known controllers"),
        ("controller-manager --emulated-version=1.33", "", "serves Kubernetes 1.34 to"),
        ("scheduler --emulated-version=kube=1.33", "", "serves Kubernetes 1.34 to"),
        ("cloud-controller-manager --emulated-version=1.33", "", "serves Kubernetes 1.34 to"),
        ("controller-manager --concurrent-gc-syncs=0", "", "0 is not in 1.."),
        ("controller-manager --max-endpoints-per-slice=1001", "", "1001 is not in 1..=1000"),
        ("controller-manager --node-eviction-rate=NaN", "", "not a number of 0 or more"),
        ("controller-manager --horizontal-pod-autoscaler-sync-period=0s", "", "must be positive"),
        (
            "controller-manager --cluster-signing-cert-file=a --cluster-signing-kubelet-client-key-file=a",
            "",
            "cannot be used with",
        ),
        ("controller-manager --allocate-node-cidrs", "", "needs --cluster-cidr"),
        ("apiserver --secure-port 443 --allow-privileged=false", "", "--allow-privileged is always true"),
        ("dns stray", "", "unexpected argument"),
    ] {
        let error = parse(line, config).err().unwrap_or_default();
        assert!(error.contains(message), "{line}: {error}");
    }
}

#[test]
fn every_field_is_a_flag_or_unsupported() {
    let commands = Arguments::command();
    for (name, compat) in [("kubelet", tables::KUBELET), ("proxy", tables::PROXY), ("scheduler", tables::SCHEDULER)] {
        let command = commands.find_subcommand(name).expect("subcommand");
        for (field, flag) in compat.config_file.expect("a file").fields().filter(|(_, flag)| *flag != "feature-gates") {
            let is_flag = command.get_arguments().any(|argument| argument.get_long() == Some(flag));
            let is_unsupported = compat.unsupported.iter().copied().flatten().any(|rule| rule.flags.contains(&flag));
            assert!(is_flag != is_unsupported, "{name}: {field}");
        }
    }
}

#[test]
fn a_flag_that_protects_nothing_gets_a_warning() {
    for (command, flag, kept) in [
        ("apiserver", "--external-hostname=a.test", ""),
        ("apiserver", "--storage-media-type=application/vnd.kubernetes.protobuf", ""),
        ("scheduler", "--logging-format=json", ""),
        ("kubelet", "--anonymous-auth=true", ""),
        ("proxy", "--cluster-cidr=10.0.0.1/8", "--cluster-cidr=10.0.0.0/8"),
    ] {
        let line = translate(command, &[flag.to_owned()]).expect("a component").expect(flag);
        assert_eq!((line.arguments.concat().as_str(), line.warnings.len()), (kept, 1), "{flag}");
    }
    parse("kubelet --data-dir DIR --enforce-node-allocatable pods,kube-reserved", "").expect("valid");
}
