#!/bin/busybox sh
# The init of the initramfs: mounts the disks and switches to the root disk.
bb=/bin/busybox
$bb mount -t devtmpfs none /dev
for module in /modules/*.ko; do $bb insmod "$module"; done
until [ -b /dev/vda ] && [ -b /dev/vdb ]; do $bb sleep 0.02; done
$bb mount -t ext4 -o noatime /dev/vda /root 2>/dev/null || $bb mount -t btrfs -o noatime /dev/vda /root
[ -n "$($bb ls /root/lib/modules)" ] || $bb mount -t ext4 -o ro /dev/vdb /root/lib/modules
$bb mount --move /dev /root/dev
exec $bb switch_root /root /sbin/init
