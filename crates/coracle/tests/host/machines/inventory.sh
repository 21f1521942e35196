# shellcheck shell=bash
# Lists what an installation could leave on a machine, one item a line.
# The system itself writes to the directories that are left out.
others='/var/(cache|lib/(apt|dpkg|rpm|selinux|systemd)|log/(apt|journal|dpkg\.log))|/etc/selinux|.*/systemd-private-[^/]*'
find / -xdev -regextype posix-extended -regex "$others" -prune -o -print
find /run /tmp /dev/shm /sys/fs/cgroup /sys/fs/bpf \( -iname '*coracle*' -o -name 'kube*' -o -name docker.sock \) -prune -print -o -path '/run/netns*' -print
findmnt --raw --noheadings --output TARGET | grep -Ev '^/run/(user|credentials)/[^/]*$|binfmt_misc' | sed 's/^/mount /'
ps -eo comm= | sed -En 's/^(coracle.*|exe|pause|httpd|postgres|pas[st].*)$/process \1/p'
ip -brief link | awk '{ print "link", $1 }'
ip route | sed 's/^/route /'
ip rule | sed 's/^/rule /'
nft list tables
sysctl net.ipv4.ip_forward net.ipv6.conf.all.forwarding
profiles=/sys/kernel/security/apparmor/profiles
if [ -e $profiles ]; then sed 's/^/profile /' $profiles; fi
