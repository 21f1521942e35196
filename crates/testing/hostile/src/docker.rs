//! The fuzz target for bodies of the Docker API.

/// In YAML, of which more mutations stay well-formed than of JSON.
pub(crate) const SEEDS: [&str; 3] = [
    "Image: a\nCmd: [x]\nEnv: [A=b]\nUser: a:1\nStopSignal: SIGRTMIN+3\nStopTimeout: 10\nExposedPorts: {80/tcp: {}}\n\
     Volumes: {/v: {}}\nHealthcheck: {Test: [CMD, x], Interval: 1000000000, Retries: 3}\nHostConfig:\n \
     Binds: ['/a:/b:ro']\n Tmpfs: {/t: size=1m}\n PortBindings: {80/tcp: [{HostIp: 127.0.0.1, HostPort: '8080'}]}\n \
     Memory: 67108864\n NanoCpus: 500000000\n RestartPolicy: {Name: on-failure, MaximumRetryCount: 2}\n",
    "Image: a\nHostConfig:\n Mounts: [{Type: tmpfs, Target: /t, TmpfsOptions: {SizeBytes: 4096, Mode: 448}}]\n \
     Ulimits: [{Name: nofile, Soft: 10, Hard: 20}]\n ExtraHosts: ['h:192.0.2.1']\n CapAdd: [NET_ADMIN]\n CpuQuota: 50000\n \
     CpuPeriod: 100000\n ConsoleSize: [24, 80]\n LogConfig: {Type: json-file, Config: {max-size: 10m}}\n\
     NetworkingConfig: {EndpointsConfig: {net: {Aliases: [b], IPAMConfig: {IPv4Address: 10.1.0.2}}}}\n",
    "Name: net\nDriver: bridge\nLabels: {a: b}\nIPAM: {Config: [{Subnet: 10.1.0.0/16, Gateway: 10.1.0.1}]}\n",
];

/// Converts a body, written in YAML or JSON, to the settings of a container, a network, an exec and a volume.
pub fn body(data: &[u8]) {
    // `yaml::all` allows more work than a fuzzer waits for.
    if let Ok(body) = coracle_api_meta::yaml::first(&String::from_utf8_lossy(data)) {
        coracle_engine_api::internals::accepts(&body.value);
    }
}
