#!/bin/bash
# Compiles Debian's SELinux policy for the guest: its base, the modules for containers, and the rules in coracle.cil of the
# current directory. The tools are those of the policy's release, so they run with its libraries.
# usage: selinux_policy.sh UNPACKED-PACKAGES
set -euo pipefail
libraries=$1/usr/lib/x86_64-linux-gnu
modules=$1/usr/share/selinux/default
tool() { "$libraries/ld-linux-x86-64.so.2" --library-path "$libraries" "$@"; }

for name in base clock container iptables lvm unconfined xdg; do
  busybox bzcat "$modules/$name.pp.bz2" | tool "$1/usr/libexec/selinux/hll/pp" >"$name.cil"
done
# One login belongs to a module that is left out.
sed -i '/^(selinuxuser /d' base.cil
# What `setsebool -P` does.
sed -i 's/(boolean container_use_host_all_caps false)/(boolean container_use_host_all_caps true)/' container.cil
tool "$1/usr/bin/secilc" --multiple-decls --disable-neverallow --policyvers=33 --output=policy --filecontext=/dev/null ./*.cil
