# shellcheck shell=bash
# Sourced by scripts/setup and the benchmarks.

# Installs those of the named Debian packages that are missing. Needs root.
# usage: install_packages PACKAGE...
install_packages() {
  local package missing=()
  for package in "$@"; do
    dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' && continue
    missing+=("$package")
    # These packages would start a service that changes this machine's firewall, addresses or open ports.
    [ -d /run/systemd/system ] || continue
    case $package in
      docker-registry | firewalld | keepalived | lxcfs | nginx) systemctl mask "$package.service" ;;
      openssh-server) systemctl mask ssh.service ;;
      bird2) systemctl mask bird.service ;;
    esac
  done
  if [ ${#missing[@]} = 0 ]; then return; fi
  echo "installing: ${missing[*]}"
  apt-get update -q
  DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "${missing[@]}"
}

# Installs the packages of the programs that are missing. Prints only to standard error.
# usage: install_programs PROGRAM=PACKAGE...
install_programs() {
  local pair
  for pair in "$@"; do command -v "${pair%=*}" >/dev/null || install_packages "${pair#*=}" >&2; done
}
