# shellcheck shell=bash
# The real packages in $PACKAGES: each has the binary under test and the notices, and the script's install runs the demo.
case $(uname -m) in x86_64) arch=amd64 ;; *) arch=arm64 ;; esac
(cd "$PACKAGES" && sha256sum --quiet --check SHA256SUMS)

mkdir tarball rpm image
tar --strip-components=1 -C tarball -xzf "$PACKAGES"/*-linux-$arch.tar.gz
dpkg-deb --extract "$PACKAGES"/*_$arch.deb deb
rpm2cpio "$PACKAGES"/*."$(uname -m)".rpm | (cd rpm && busybox cpio -id)
tar -xOf "$PACKAGES"/*-image-$arch.tar layer.tar | tar -C image -x
for binary in tarball/coracle {deb,rpm,image}/usr/bin/coracle; do cmp "$binary" ../bin/coracle; done

for dir in tarball deb/usr/share/doc/coracle {rpm,image}/usr/share/licenses/coracle; do
  for linked in tokio aws-lc-sys libmimalloc-sys zstd-sys; do
    grep -q "$linked [0-9]" "$dir/third-party-licenses.txt"
    grep -q "pkg:cargo/$linked@" "$dir/components.cdx.json"
  done
  grep -q 'GNU C Library' "$dir/third-party-licenses.txt"
  # Only tests use the first. The second would be a path of the machine that built the packages.
  if grep -E 'cargo/expect-test@|\.cargo/registry' "$dir"/{components.cdx.json,third-party-licenses.txt}; then false; fi
done

busybox httpd -f -p 127.0.0.1:8099 -h "$PACKAGES" &
server=$!
trap 'kill $server' EXIT
eventually curl -fs -o install.sh http://127.0.0.1:8099/install.sh
../as-ada env CORACLE_RELEASE_URL=http://127.0.0.1:8099 sh "$PWD/install.sh"

installed=(../as-ada .local/bin/coracle)
says 'answers: Hello from' "${installed[@]}" up --name demo --detach --demo
"${installed[@]}" cluster rm demo
