# shellcheck shell=sh
# Runs as root in the guest. $1 is the image.
mkdir -p /home/ada /var/lib /var/log /sys/fs/cgroup/box

# An ordinary user's container reaches the host through a confined pasta.
mount -t securityfs none /sys/kernel/security
for module in tun bridge veth overlay; do modprobe $module; done
chmod 666 /dev/net/tun
chmod 1777 /tmp
ln -s passt /usr/bin/pasta
ln -s passt.avx2 /usr/bin/pasta.avx2
/sbin/apparmor_parser -K -r /etc/apparmor.d/usr.bin.pas*
# As on Ubuntu, Coracle has a profile too, so pasta's profile refuses its signals.
echo 'profile coracle /bin/coracle flags=(unconfined) {}' | /sbin/apparmor_parser -K -r
echo ada:x:1234:1234::/home/ada:/bin/sh >>/etc/passwd
chown -R 1234:1234 /home/ada /busybox
httpd -p 8080 -h /etc
su - ada -c "export PATH=/bin:/usr/bin; coracle load -i /busybox &&
  coracle run --rm --add-host laptop:host-gateway $1 timeout 60 wget -qO- laptop:8080/passwd" | grep ada
su - ada -c 'coracle reset --keep-engine=false --yes'
timeout 120 sh -c 'while pgrep "^pas[st][at]"; do sleep 1; done'

# The first process of a container with the host's cgroups makes a cgroup namespace, at whose root the cluster then starts.
echo +cpu +memory +pids >/sys/fs/cgroup/cgroup.subtree_control
/usr/bin/unshare --pid --fork --mount-proc sh -c 'echo 0 >/sys/fs/cgroup/box/cgroup.procs
  exec coracle cluster run -- sh -c "ls /sys/fs/cgroup/coracle-*/memory.max"'
grep memory /sys/fs/cgroup/box/cgroup.subtree_control
