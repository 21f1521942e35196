load
platform=linux/$(uname -m)
prints ok c run --rm --platform "$platform" -v ./layout:/a:cached -v ./layout:/b:ro,delegated busybox echo ok
exits 125 'platform windows/amd64 is not supported' c run --rm --platform windows/amd64 busybox true

gateway='test "$(grep -w outer /etc/hosts | cut -f 1)" = "$(ip route | grep default | cut -d " " -f 3)"'
c run --rm --add-host outer:host-gateway busybox sh -c "$gateway"
prints $'127.0.0.1\touter' c run --rm --network host --add-host outer=host-gateway busybox grep -w outer /etc/hosts
printf 'FROM busybox\nRUN %s\n' "$gateway" | c build --load --add-host outer:host-gateway -t built -
prints ok c run --rm built echo ok

for flag in --oom-kill-disable --storage-opt=size=1g; do
    exits 125 "^coracle: ${flag%%=*} is not supported by .coracle run" c run "$flag" busybox true
done
exits 125 '^coracle: --isolation is not supported' c container create --isolation default busybox
exits 2 '^coracle: --squash is not supported' c build --squash .
exits 2 '^coracle: --builder is not supported' c image build --builder other .
