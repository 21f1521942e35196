# shellcheck shell=bash
# Gives a test machine a stand-in for NVIDIA's driver, with two GPUs. The host's files stay as they are.
# The GPUs are devices that no container may open by default. `driver/lib64` has the libraries, and `driver/bin` the programs.
mkdir -p driver/bin driver/lib64 stand-in/dev stand-in/proc stand-in/local/nvidia
for library in libcuda libnvidia-ml; do
    cc -shared -x c /dev/null -o driver/lib64/$library.so.580.1.2 -Wl,-soname,$library.so.1
    ln -s $library.so.580.1.2 driver/lib64/$library.so.1
done
# It starts only if the loader finds the library.
echo 'int main(void) { return 0; }' |
    cc -x c - -o driver/bin/nvidia-smi -Ldriver/lib64 -Wl,--no-as-needed -l:libnvidia-ml.so.1
printf '#!/bin/sh\nmknod -m 666 /dev/nvidia-uvm c 1 5\n' >driver/bin/nvidia-modprobe
chmod +x driver/bin/nvidia-modprobe
mount -t overlay -o "lowerdir=$PWD/stand-in/local:/usr/local" overlay /usr/local
mount --bind driver /usr/local/nvidia

mount -t tmpfs -o mode=755 tmpfs stand-in/dev
cp -ax /dev/. stand-in/dev
for dir in pts shm net; do mount --rbind /dev/$dir stand-in/dev/$dir; done
mount --rbind stand-in/dev /dev
rm -f /dev/nvidia*
mknod -m 666 /dev/nvidiactl c 1 5
mknod -m 666 /dev/nvidia0 c 10 229
mknod -m 666 /dev/nvidia1 c 10 237

# An ordinary user may mount a procfs only while one without covered parts exists.
mount -t proc proc stand-in/proc
mount -t tmpfs -o mode=755 tmpfs /proc/driver
for minor in 0 1; do
    mkdir -p /proc/driver/nvidia/gpus/0000:0$minor:00.0
    printf 'GPU UUID: \t GPU-%s\nDevice Minor: \t %s\n' $minor $minor >/proc/driver/nvidia/gpus/0000:0$minor:00.0/information
done
echo 'NVRM version: NVIDIA UNIX x86_64 Kernel Module  580.1.2  Thu Jan  1 00:00:00 UTC 2026' >/proc/driver/nvidia/version
