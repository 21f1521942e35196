#!/usr/bin/env bash
# The site's story. Run it with isolated.sh, in a directory with the binaries `old` and `new`, an `image` and the guest's `key`.
# Descriptor 8 is the network namespace that has the guest's TAP device.
set -Eeuo pipefail
source "$(dirname "$0")/site.sh"
source "$HERE/client.sh"
source "$HERE/steps.sh"
export PATIENCE_SECONDS=600 POLL_SECONDS=2

print_journals() {
  local name
  for name in "${MACHINES[@]}"; do on "$name" 'journalctl --no-pager -n 40 -u coracle' | cut -c -400 || true; done
}
trap '[ $? = 0 ] || { echo "failed: $BASH_COMMAND"; print_journals; }' EXIT

step 'the previous release is installed'
nsenter --net=/proc/self/fd/8 ip link set guest netns $$
exec 8<&-
ip link set guest up master eth0
create_site old
install_cluster

counted '' upgrade
counted '' join_the_guest
save_firewalls
counted '' back_up_by_the_timer
counted '' install_the_service_again
counted '' restart_everywhere systemd-networkd systemd-journald systemd-logind
counted '' restart_everywhere coracle
for machine in "${MACHINES[@]}"; do counted "$machine" reboot_and_check "$machine"; done

# The saved endpoints are in force until Coracle has corrected them, so each URL may fail once for each machine.
allowed=$((${#MACHINES[@]} * $(urls | wc -w))) counted '' restart_everywhere nftables
count_a_lost_lease worker
count_a_lost_lease "$(virtual_ip_holders)"

step 'the site boots before its DHCP server'
boot_without_dhcp_or_quorum

if [ -e failed ]; then cat failed && exit 1; fi
step passed
