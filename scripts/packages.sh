# shellcheck shell=bash
# Sourced by scripts/setup and the benchmarks.

# Installs those of the named Debian packages that are missing, and enables none of their services. Needs root.
# usage: install_packages PACKAGE...
install_packages() (
  missing=()
  for package in "$@"; do
    dpkg-query -W -f '${Status}' "$package" 2>/dev/null | grep -q 'ok installed' && continue
    missing+=("$package")
    # These packages may start even a disabled service, which changes this machine's firewall, addresses or open ports.
    [ -d /run/systemd/system ] || continue
    case $package in
      docker-registry | firewalld | keepalived | lxcfs | nginx) systemctl mask "$package.service" ;;
      bird2) systemctl mask bird.service ;;
    esac
  done
  if [ ${#missing[@]} = 0 ]; then return; fi
  echo "installing: ${missing[*]}"
  preset=/run/systemd/system-preset/00-coracle-$BASHPID.preset
  trap 'rm -f "$preset"' EXIT
  mkdir -p "${preset%/*}"
  echo 'disable *' >"$preset"
  apt-get update -q
  DEBIAN_FRONTEND=noninteractive apt-get install -y -q --no-install-recommends "${missing[@]}"
)

# Installs the packages of the programs that are missing. Prints only to standard error.
# usage: install_programs PROGRAM=PACKAGE...
install_programs() {
  local pair
  for pair in "$@"; do command -v "${pair%=*}" >/dev/null || install_packages "${pair#*=}" >&2; done
}

# Like install_programs for servers and their like: unpacks each package below target/programs, with the libraries that this machine
# lacks, and exports the search paths. usage: unpack_programs PROGRAM=PACKAGE...
unpack_programs() {
  local pair dir file
  for pair in "$@"; do
    if command -v "${pair%=*}" >/dev/null; then continue; fi
    dir=$(realpath -m "$(dirname "${BASH_SOURCE[0]}")/../target/programs/${pair#*=}")
    if [ ! -d "$dir" ]; then
      rm -rf "$dir.new"
      mkdir -p "$dir.new/archives/partial"
      apt-get update -q >&2
      apt-get install -y -q --download-only --reinstall --no-install-recommends -o "Dir::Cache::archives=$dir.new/archives" "${pair#*=}" >&2
      for file in "$dir.new"/archives/*.deb; do dpkg -x "$file" "$dir.new"; done
      rm -r "$dir.new/archives"
      mv "$dir.new" "$dir"
    fi

    PATH=$PATH:$dir/usr/bin:$dir/usr/sbin
    for file in "$dir"{,/usr}/lib/*-linux-gnu; do
      if [ -d "$file" ]; then export LD_LIBRARY_PATH=${LD_LIBRARY_PATH:+$LD_LIBRARY_PATH:}$file; fi
    done
  done
}
