# A stand-in for a vendor's CDI spec. The machine's /run is its own.
load
exits 125 'could not select device driver' c run --rm --gpus all busybox true
prints '' c ps -aq

mkdir -p /var/run/cdi
echo library > libgpu.so
cat > hook <<'END'
#!/bin/sh
bundle=$(sed 's/.*"bundle":"\([^"]*\)".*/\1/')
touch "$(sed 's/.*"root":{"path":"\([^"]*\)".*/\1/' "$bundle/config.json")/hooked"
END
chmod +x hook
cat > /var/run/cdi/nvidia.yaml <<END
cdiVersion: 0.6.0
kind: nvidia.com/gpu
containerEdits:
  env: [DRIVER=1]
  mounts: [{hostPath: $PWD/libgpu.so, containerPath: /usr/lib/libgpu.so, options: [ro, bind]}]
  hooks: [{hookName: createContainer, path: $PWD/hook}]
devices:
- {name: "0", containerEdits: {deviceNodes: [&first {path: /dev/gpu0, hostPath: /dev/fuse}]}}
- {name: "1", containerEdits: {deviceNodes: [&second {path: /dev/gpu1, hostPath: /dev/net/tun}]}}
- {name: all, containerEdits: {deviceNodes: [*first, *second]}}
END
# Opening a device shows that the container's cgroup allows it.
SEE='echo $DRIVER $(cat /usr/lib/libgpu.so) /hook* $(for gpu in /dev/gpu*; do : <$gpu && echo $gpu; done)'
FIRST='1 library /hooked /dev/gpu0'
SECOND='1 library /hooked /dev/gpu1'
BOTH='1 library /hooked /dev/gpu0 /dev/gpu1'

prints "$BOTH" c run --rm --gpus all busybox sh -c "$SEE"
prints "$FIRST" c run --rm --gpus 1 busybox sh -c "$SEE"
prints "$SECOND" c run --rm --device nvidia.com/gpu=1 busybox sh -c "$SEE"
exits 125 'unresolvable CDI devices nvidia.com/gpu=7' c run --rm --gpus device=7 busybox true

c run -d --name trainer --gpus '"device=0,1"' busybox sh -c "$IDLE"
prints "$BOTH" c exec trainer sh -c "$SEE"
prints '["0","1"]' field trainer 'json (index .HostConfig.DeviceRequests 0).DeviceIDs'
c rm -f trainer

serve
prints "$SECOND" docker run --rm --gpus device=1 busybox sh -c "$SEE"
prints "$FIRST" docker run --rm --device nvidia.com/gpu=0 busybox sh -c "$SEE"
cat > compose.yaml <<'END'
services:
  reserved:
    image: busybox
    network_mode: none
    deploy: {resources: {reservations: {devices: [{driver: nvidia, count: 2, capabilities: [gpu]}]}}}
  named: {image: busybox, network_mode: none, devices: [nvidia.com/gpu=1]}
END
prints "$BOTH" "$CORACLE_COMPOSE" -p gpus run --rm -T --quiet reserved sh -c "$SEE"
prints "$SECOND" "$CORACLE_COMPOSE" -p gpus run --rm -T --quiet named sh -c "$SEE"
prints '' traces
