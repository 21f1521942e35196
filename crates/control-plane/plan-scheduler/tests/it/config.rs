//! KubeSchedulerConfiguration: what its fields do, and what is rejected.

use super::*;

fn parse(yaml: &str) -> Result<Config, String> {
    Config::parse(&coracle_api_meta::yaml::first(yaml).expect("YAML").value).map_err(|error| error.to_string())
}

fn with_args(plugin: &str, args: &str) -> String {
    format!("profiles: [{{pluginConfig: [{{name: {plugin}, args: {args}}}]}}]")
}

/// Node `a` runs a pod that takes half of its CPU; `b` is empty and has a GPU.
fn configured(yaml: &str) -> Simulation {
    let gpu = json!({"metadata": {"labels": {"pool": "gpu"}}, "status": {"allocatable": {"example.com/gpu": "1"}}});
    let service = json!({"apiVersion": "v1", "kind": "Service", "metadata": {"name": "s", "namespace": "default"},
        "spec": {"selector": {"app": "web"}}});
    let existing = objects(&[node("a", &json!({})), node("b", &gpu)], &[pod("web-1", &on("a", &cpu("1")))]);
    Simulation::new(&parse(yaml).expect("valid"), existing.into_iter().chain([object(&service)]), 1)
}

/// Returns the plugin's weighted score for each feasible node.
fn scores(yaml: &str, plugin: &str, pod: &Arc<Pod>) -> Vec<i64> {
    let reports = configured(yaml).explain(pod).nodes;
    reports.iter().flat_map(|own| &own.scores).filter(|(name, _)| *name == plugin).map(|(_, score)| *score).collect()
}

#[test]
fn strategies_and_weights_change_scores() {
    let fit = "NodeResourcesFit";
    let half = pod("p", &cpu("500m"));
    let strategy = |rest: &str| with_args(fit, &format!("{{scoringStrategy: {{resources: [{{name: cpu}}], {rest}}}}}"));
    assert_eq!(scores(&strategy("type: LeastAllocated"), fit, &half), [25, 75]);
    assert_eq!(scores(&strategy("type: MostAllocated"), fit, &half), [75, 25]);
    let shape = "[{utilization: 0, score: 0}, {utilization: 50, score: 10}, {utilization: 100, score: 6}]";
    let ratio = format!("type: RequestedToCapacityRatio, requestedToCapacityRatio: {{shape: {shape}}}");
    assert_eq!(scores(&strategy(&ratio), fit, &half), [80, 50]);
    assert_eq!(scores("{}", fit, &half), [57, 85]);
    assert_eq!(
        scores("profiles: [{plugins: {score: {enabled: [{name: NodeResourcesFit, weight: 3}]}}}]", fit, &half),
        [171, 255]
    );
    assert_eq!(scores("profiles: [{plugins: {score: {disabled: [{name: '*'}]}}}]", fit, &half), [0; 0]);
    // On `a` the pod evens out CPU and memory, from 75 to 100; on `b` it takes them from 100 to 75.
    let memory = json!({"spec": {"containers": [{"name": "c", "resources": {"requests": {"memory": "2Gi"}}}]}});
    assert_eq!(scores("{}", "NodeResourcesBalancedAllocation", &pod("p", &memory)), [87, 62]);
}

#[test]
fn plugins_and_arguments_change_decisions() {
    let gpus = json!({"spec": {"nodeSelector": {"pool": "gpu"},
        "containers": [{"name": "c", "resources": {"requests": {"example.com/gpu": "2"}}}]}});
    let urgent = json!({"spec": {"priority": 1, "nodeSelector": {"kubernetes.io/hostname": "a"},
        "containers": [{"name": "c", "resources": {"requests": {"cpu": "2"}}}]}});
    let on_a = json!({"spec": {"nodeSelector": {"kubernetes.io/hostname": "a"}}});
    let gated = json!({"spec": {"schedulingGates": [{"name": "g"}]}});
    let pool = "{nodeSelectorTerms: [{matchExpressions: [{key: pool, operator: Exists}]}]}";
    let added = format!("{{addedAffinity: {{requiredDuringSchedulingIgnoredDuringExecution: {pool}}}}}");
    let spread = "{defaultingType: List, defaultConstraints: [{maxSkew: 1, topologyKey: kubernetes.io/hostname, \
                  whenUnsatisfiable: DoNotSchedule, nodeAffinityPolicy: Ignore}]}";
    let without = |plugin: &str| format!("profiles: [{{plugins: {{multiPoint: {{disabled: [{{name: {plugin}}}]}}}}}}]");
    for (yaml, extra, default, expected) in [
        (with_args("NodeResourcesFit", "{ignoredResourceGroups: [example.com]}"), &gpus, "Insufficient", "bind to b"),
        (without("NodeResourcesFit"), &gpus, "Insufficient", "bind to b"),
        (without("DefaultPreemption"), &urgent, "[evict web-1 on a]", "node affinity/selector.$"),
        (without("SchedulingGates"), &gated, "waiting for scheduling gates: [g]", "bind to b"),
        (with_args("NodeAffinity", &added), &on_a, "bind to a", "1 node(s) didn't match scheduler-enforced"),
        (with_args("PodTopologySpread", spread), &on_a, "bind to a", "1 node(s) didn't match pod topology spread"),
        ("profiles: [{schedulerName: other}]".to_owned(), &on_a, "bind to a", "no profile has the scheduler name"),
    ] {
        for (yaml, expected) in [("{}", default), (&yaml, expected)] {
            let text = decide(&configured(yaml), &pod("web-2", extra)) + "$";
            assert!(text.contains(expected), "{yaml}: {text}");
        }
    }
}

#[test]
fn rejects_what_is_invalid_or_unsupported() {
    let plugins = |text: &str| format!("profiles: [{{plugins: {text}}}]");
    let cases = [
        "profile: []".to_owned(),
        "profiles: [{schedulerName: a}, {schedulerName: a}]".to_owned(),
        "profiles: [{schedulerName: a}, {}]".to_owned(),
        "percentageOfNodesToScore: 101".to_owned(),
        "podInitialBackoffSeconds: 11".to_owned(),
        "extenders: [{urlPrefix: 'http://a', preemptVerb: preempt}]".to_owned(),
        "extenders: [{urlPrefix: 'http://a', prioritizeVerb: score}]".to_owned(),
        plugins("{permit: {enabled: [{name: Coscheduling}]}}"),
        plugins("{scoring: {}}"),
        plugins("{score: {enabled: [{name: NodePorts}]}}"),
        plugins("{multiPoint: {disabled: [{name: '*'}]}}"),
        plugins("{reserve: {disabled: [{name: VolumeBinding}]}}"),
        with_args("NodeResourcesFit", "{scoringStrategy: {type: Most}}"),
        with_args("NodeResourcesFit", "{scoringStrategy: {type: RequestedToCapacityRatio}}"),
        with_args("VolumeBinding", "{shape: [{utilization: 101}]}"),
        with_args("NodeAffinity", "{addedAffinity: {required: {}}}"),
        with_args("PodTopologySpread", "{defaultConstraints: [{maxSkew: 1}]}"),
        with_args("InterPodAffinity", "{kind: NodeAffinityArgs}"),
    ];
    let errors: String = cases.iter().map(|yaml| parse(yaml).expect_err(yaml) + "\n").collect();
    expect![[r#"
        profile: unknown field
        profiles[1].schedulerName: is used twice
        profiles[1].schedulerName: is required
        percentageOfNodesToScore: must be from 0 to 100
        podMaxBackoffSeconds: must be at least podInitialBackoffSeconds
        extenders[0]: preemptVerb is not supported
        extenders[0]: prioritizeVerb needs a positive weight
        profiles[0].plugins.permit: the plugin "Coscheduling" is unknown or not supported
        profiles[0].plugins.scoring: is not a supported extension point
        profiles[0].plugins.score: NodePorts is not a score plugin
        profiles[0].plugins.queueSort: PrioritySort must be enabled
        profiles[0].plugins.reserve: VolumeBinding must be enabled while it is a filter
        profiles[0].pluginConfig[0].args.scoringStrategy: type must be LeastAllocated, MostAllocated or RequestedToCapacityRatio
        profiles[0].pluginConfig[0].args.scoringStrategy: requestedToCapacityRatio.shape needs at least one point
        profiles[0].pluginConfig[0].args: utilization must be from 0 to 100, and score from 0 to 10
        profiles[0].pluginConfig[0].args.addedAffinity: unknown field `required`
        profiles[0].pluginConfig[0].args: defaultConstraints need the defaultingType List
        profiles[0].pluginConfig[0].args: kind must be InterPodAffinityArgs
    "#]].assert_eq(&errors);
}

#[test]
fn accepts_the_defaults_that_kube_scheduler_writes() {
    parse("profiles: [{plugins: {placementGenerate: {}, placementScore: {}, podGroupPostFilter: {}}}]").expect("valid");
    parse("profiles: [{plugins: {score: {enabled: null, disabled: null}, filter: null}}]").expect("valid");
    parse(&with_args("NodeResourcesFit", "{ignoredResources: null}")).expect("valid");

    let removed = parse("profiles: [{plugins: {filter: {disabled: [{name: EBSLimits}, {name: NodePorts}]}}}]");
    assert_eq!(Vec::from_iter(&removed.expect("valid").profiles[0].unknown_disabled), ["EBSLimits"]);

    let timeout = |args: &str| {
        let config = parse(&with_args("DynamicResources", args)).ok()?;
        Some(config.profiles[0].device_bind_timeout.as_secs())
    };
    assert_eq!(timeout("{filterTimeout: 10s, bindingTimeout: 10m0s}"), Some(600));
    assert_eq!(timeout("{bindingTimeout: 5s}"), Some(5));
    assert_eq!(["{bindingTimeout: 1ms}", "{bindingTimeout: soon}", "{filterTimeout: 1s}"].map(timeout), [None; 3]);
}
