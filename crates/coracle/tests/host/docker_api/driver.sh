# With only the stand-in driver of devices/driver.sh.
. "$FILES/../devices/driver.sh"
load
# An image with glibc, whose loader and cache know nothing of the driver.
mkdir -p glibc/root/etc
# shellcheck disable=SC2046 # the paths are plain
cp -L --parents $(ldd /bin/true | grep -o '/[^ ]*') /sbin/ldconfig /etc/debian_version glibc/root
touch glibc/root/etc/ld.so.cache
printf 'FROM busybox\nCOPY root /\nENV NVIDIA_VISIBLE_DEVICES=all\n' > glibc/Dockerfile
c build -q -t cuda glibc
# Opening a device shows that the container's cgroup allows it.
SEE='nvidia-smi && echo $(for gpu in /dev/nvidia[0-9]; do : <$gpu && echo $gpu; done)'

exits 0 'note +gpus +/dev/nvidia-uvm is missing, and is created' c doctor
prints '/dev/nvidia0 /dev/nvidia1' c run --rm --gpus all cuda sh -c "test -c /dev/nvidia-uvm && $SEE"
exits 0 'ok +gpus +2 of nvidia.com/gpu' c doctor
prints /dev/nvidia1 c run --rm --read-only --user 1000 --gpus device=GPU-1 cuda sh -c "$SEE"
exits 0 'libcuda\.so\.1 .*=> /usr/lib/.*libcuda\.so .*=> /usr/lib/' c run --rm --gpus 1 cuda /sbin/ldconfig -p
exits 1 'not permitted' c run --rm --gpus 1 cuda sh -c 'mknod /dev/other c 10 237; cat /dev/other'
prints '/dev/nvidia*' c run --rm cuda sh -c 'echo /dev/nvidia*'

prints '/dev/nvidia0 /dev/nvidia1' c run --rm --runtime=nvidia cuda sh -c "$SEE"
exits 125 'the runtimes are runc and nvidia' c run --rm --runtime=kata cuda true
serve
exits 0 nvidia docker info --format '{{json .Runtimes}}'
cat > compose.yaml <<'END'
services:
  reserved: {image: cuda, network_mode: none, deploy: {resources: {reservations: {devices: [{count: 1, capabilities: [gpu]}]}}}}
  legacy: {image: cuda, network_mode: none, runtime: nvidia, environment: [NVIDIA_VISIBLE_DEVICES=1]}
END
prints /dev/nvidia0 "$CORACLE_COMPOSE" -p gpus run --rm -T --quiet reserved sh -c "$SEE"
prints /dev/nvidia1 "$CORACLE_COMPOSE" -p gpus run --rm -T --quiet legacy sh -c "$SEE"

# A container that exists follows an upgrade of the driver, once the host has rebooted.
c run --name kept --gpus 1 cuda nvidia-smi
for library in libcuda libnvidia-ml; do
    mv driver/lib64/$library.so.{580.1.2,590.3}
    ln -sf $library.so.590.3 driver/lib64/$library.so.1
done
exits 1 'the kernel module is 580.1.2 and the libraries are 590.3, so reboot' c start kept
exits 0 'warning +gpus .*so reboot' c doctor
sed -i s/580.1.2/590.3/ /proc/driver/nvidia/version
c start -a kept
c rm kept
prints '' traces
