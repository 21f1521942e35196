#!/bin/sh
# Installs Coracle from a release. It needs no root, and changes nothing unless the download is whole and runs here.
#   CORACLE_INSTALL_DIR  where to put the binary [default: ~/.local/bin, and /usr/local/bin for root]
#   CORACLE_RELEASE_URL  the directory that has the release's files [default: that of this script's release]
set -eu

fail() {
  echo "install.sh: $*" >&2
  exit 1
}

architecture() {
  [ "$(uname -s)" = Linux ] || fail "Coracle runs only on Linux"
  case $(uname -m) in
    x86_64 | amd64) echo amd64 ;;
    aarch64 | arm64) echo arm64 ;;
    *) fail "there is no release for the architecture $(uname -m)" ;;
  esac
}

# usage: download NAME
download() {
  if command -v curl >/dev/null; then
    curl --fail --silent --show-error --location --proto-redir =https --connect-timeout 30 --speed-limit 1 --speed-time 60 \
      --output "$work/$1" "$url/$1" || fail "failed to download $url/$1"
  elif command -v wget >/dev/null; then
    wget -q -O "$work/$1" "$url/$1" || fail "failed to download $url/$1"
  else
    fail "install curl or wget first"
  fi
}

# The checksums come from the same place as the binary, so only TLS vouches for them.
check_url() {
  case $url in
    @*) fail "this copy belongs to no release: take the one from a release's page, or set CORACLE_RELEASE_URL" ;;
    https://*) ;;
    *)
      echo "$url/" | grep -Eq '^http://(127\.0\.0\.1|localhost)(:[0-9]+)?/' || fail "$url is neither HTTPS nor on this machine"
      ;;
  esac
}

# All is in functions, so a script whose own download was cut runs nothing.
main() {
  [ $# = 0 ] || fail "it takes no arguments: set CORACLE_INSTALL_DIR or CORACLE_RELEASE_URL"
  url=${CORACLE_RELEASE_URL:-@RELEASE_URL@}
  url=${url%/}
  check_url
  if [ "$(id -u)" = 0 ]; then usual=/usr/local/bin; else usual=${HOME:-}/.local/bin; fi
  dir=${CORACLE_INSTALL_DIR:-$usual}
  case $dir in
    '~'* | -*) fail "$dir would not be what it seems: give CORACLE_INSTALL_DIR an absolute path" ;;
  esac
  arch=$(architecture)
  for program in sha256sum tar gzip; do command -v $program >/dev/null || fail "install $program first"; done
  [ ! -d "$dir/coracle" ] || fail "$dir/coracle is a directory"

  work=$(mktemp -d)
  staged=$dir/.coracle.$$
  trap 'rm -rf "$work" "$staged"' EXIT
  trap 'exit 1' HUP INT TERM

  download SHA256SUMS
  line=$(grep -E -m 1 "^[0-9a-f]{64}  coracle-[0-9A-Za-z.+-]+-linux-$arch\.tar\.gz\$" "$work/SHA256SUMS") ||
    fail "this release has no binary for $arch"
  file=${line#*  }
  download "$file"
  [ "$(cd "$work" && sha256sum "$file")" = "$line" ] || fail "the checksum of $file is wrong"

  # The binary is tried where it will stay, because the temporary directory may be mounted with noexec.
  { mkdir -p "$dir" && touch "$staged"; } 2>/dev/null || fail "cannot write to $dir: set CORACLE_INSTALL_DIR"
  tar -xzOf "$work/$file" "${file%.tar.gz}/coracle" >"$staged" || fail "failed to unpack $file"
  chmod 755 "$staged"
  version=$("$staged" --version) || fail "the binary does not run on this machine"
  sync "$staged"
  mv -f "$staged" "$dir/coracle"

  echo "Installed $version as $dir/coracle."
  [ "$(command -v coracle)" = "$dir/coracle" ] || echo "Put $dir first on your PATH to run it as \`coracle\`."
}

main "$@"
