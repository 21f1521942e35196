# Every key of a service that reaches the engine, apart from those of builds.
name: all
x-idle: &idle {image: box, pull_policy: never, command: [serve], init: true}
services:
  process:
    <<: *idle
    annotations: {a: b}
    attach: false
    container_name: process
    entrypoint: [env]
    env_file: vars
    environment: {A: "1"}
    group_add: [audio]
    healthcheck: {test: "true", interval: 1h, timeout: 1m, retries: 2, start_period: 1h, start_interval: 100ms}
    label_file: vars
    labels: {a: b}
    logging: {driver: json-file, options: {max-size: 1m, tag: "{{.Name}}"}}
    network_mode: none
    platform: linux
    post_start: [{command: touch /started, user: root}]
    pre_stop: [{command: "true"}]
    restart: unless-stopped
    runtime: runc
    stdin_open: true
    stop_grace_period: 30s
    stop_signal: SIGHUP
    tty: true
    user: app
    volumes: [{type: tmpfs, target: /t, tmpfs: {size: 1m}}]
    working_dir: /seed
  limits:
    <<: *idle
    cap_add: [NET_ADMIN]
    cap_drop: [MKNOD]
    cgroup: private
    cpu_period: 50000
    cpu_quota: 40000
    cpu_shares: 512
    cpuset: "0"
    isolation: default
    mem_limit: 64m
    mem_reservation: 32m
    memswap_limit: 96m
    network_mode: none
    oom_score_adj: 10
    pids_limit: 60
    read_only: true
    security_opt: ["no-new-privileges:true", "label:disable"]
    sysctls: {net.core.somaxconn: 99}
    ulimits: {nofile: {soft: 100, hard: 200}}
    userns_mode: host
    uts: host
  files:
    <<: *idle
    configs: [{source: inline, target: /config/inline, mode: 0o440, uid: "5"}]
    device_cgroup_rules: ["c 42:* rw"]
    devices: ["/dev/zero:/dev/own"]
    ipc: shareable
    networks: [back]
    secrets: [key]
    shm_size: 2m
    tmpfs: ["/scratch:size=1m"]
    volumes: ["data:/seed", "fast:/fast", "./host:/host:ro", /anonymous]
  web:
    <<: *idle
    depends_on: {process: {condition: service_healthy}}
    dns: [192.0.2.10]
    dns_opt: ["attempts:1"]
    dns_search: [a.test]
    domainname: a.test
    expose: ["90"]
    external_links: ["all-files-1:external"]
    extra_hosts: ["b.test=192.0.2.9"]
    hostname: site
    links: ["files:storage"]
    mac_address: "02:00:00:00:00:09"
    networks: {back: {aliases: [www], ipv4_address: 10.9.0.9, link_local_ips: [169.254.9.9], priority: 5}}
    ports: ["8080:80", {target: 80, published: "8081", host_ip: "::1"}]
  sidecar:
    <<: *idle
    ipc: service:files
    network_mode: service:web
    pid: service:files
    volumes_from: [files]
  replicas:
    <<: *idle
    deploy: {resources: {limits: {cpus: "0.5", memory: 64m, pids: 30}}, restart_policy: {condition: on-failure}}
    cpus: 0.5
    network_mode: none
    scale: 2
  # These are only created.
  tuned:
    <<: *idle
    blkio_config: {weight: 100}
    cgroup_parent: /elsewhere
    cpu_count: 1
    cpu_percent: 50
    mem_swappiness: 10
    network_mode: none
    oom_kill_disable: true
    privileged: true
    profiles: [other]
  realtime: {extends: tuned, cpu_rt_period: 1000000, cpu_rt_runtime: 0}
  gpu: {extends: tuned, gpus: all}
  quota: {extends: tuned, storage_opt: {size: 1G}}
  client: {extends: tuned, use_api_socket: true}
networks:
  back: {driver_opts: {com.docker.network.bridge.name: br-back}, ipam: {config: [{subnet: 10.9.0.0/24}]}}
volumes:
  data: {}
  fast: {driver_opts: {type: tmpfs, device: tmpfs, o: size=1m}}
configs:
  inline: {content: text}
secrets:
  key: {file: vars}
