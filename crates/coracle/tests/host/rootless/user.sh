# shellcheck shell=bash
# Gives a test machine the user ada, with the home directory `home`, and the command `./as-ada`. The host's files stay as they are.
# Variables: `coracle`, the binary; `subordinate`, the content of /etc/subuid and /etc/subgid; `path`, ada's further PATH.
# shellcheck disable=SC2154
chmod 755 .
mkdir -p bin home etc
chown 1234:1234 home
touch bin/coracle
mount --bind "$coracle" bin/coracle
{ echo "ada:x:1234:1234::$PWD/home:/bin/sh" && cat /etc/passwd; } >etc/passwd
echo "$subordinate" | tee etc/subuid >etc/subgid
echo 'nameserver 127.0.0.53' >etc/resolv.conf
# It may be a symlink into /run, which is private and empty here.
resolv_conf=$(readlink -m /etc/resolv.conf)
if [[ $resolv_conf == /run/* ]]; then install -D /dev/null "$resolv_conf"; fi
for file in etc/*; do mount --bind "$file" "/$file"; done
# udev gives the device this mode, and the host may have no udev.
mount -t tmpfs tmpfs /dev/net
mknod -m 666 /dev/net/tun c 10 200
cat >as-ada <<SCRIPT
#!/bin/sh
exec setpriv --reuid=1234 --regid=1234 --clear-groups env -i -C '$PWD/home' HOME='$PWD/home' PATH='$PWD/bin$path' "\$@"
SCRIPT
chmod 755 as-ada
