# shellcheck shell=sh
# Makes the busybox guest a host that enforces SELinux, and its agent a service. The agent sources this file.
mount -t selinuxfs selinuxfs /sys/fs/selinux
dd if=/selinux/policy of=/sys/fs/selinux/load bs=32M
echo SELINUXTYPE=default >/etc/selinux/config

label() { /usr/bin/chcon -h "system_u:object_r:$1:s0" $2; }
label root_t /
label etc_t '-R /etc'
label bin_t '-R /bin /sbin'
label var_t '/var /root'
label var_lib_t /var/lib
label var_run_t /run
label null_device_t /dev/null

# The console shows each denial.
echo 0 >/proc/sys/kernel/printk_ratelimit
dmesg -n 6
printf system_u:system_r:initrc_t:s0 >/proc/self/attr/current
echo 1 >/sys/fs/selinux/enforce
