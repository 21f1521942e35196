load
c run --name source --rm=false -v data:/data busybox sh -c 'echo kept > /file; echo left > /data/file; rm /bin/yes'
c export source > files.tar
c export -o files.tar source
echo notes > notes
exits 1 'notes: the file exists and is not a tar archive' c export -o notes source
exits 1 '' grep -E 'bin/yes$|data/file' <(tar -tf files.tar)
gzip < files.tar | c import -c 'CMD ["cat", "/file"]' - imported
prints kept c run --rm=true --privileged=false imported
exits 1 'not a tar archive' c import test.sh broken

# Mounts propagate as asked.
mkdir -p shared/inner
c run -d --name mounts --privileged -v ./shared:/private -v ./shared:/slave:rslave -v ./shared:/both:rshared busybox sleep 600
mount -t tmpfs tmpfs shared/inner
touch shared/inner/mark
prints $'/both/inner/mark\n/slave/inner/mark' c exec mounts sh -c 'ls /*/inner/mark'
umount shared/inner
c exec mounts sh -c 'mount -t tmpfs tmpfs /both/inner; touch /both/inner/back'
prints back ls shared/inner
umount shared/inner

c volume create -o type=none -o o=bind -o "device=$PWD/shared" bound
prints inner c run --rm -v bound:/bound busybox ls /bound
c volume rm bound
prints inner ls shared

for users in host auto; do prints 5:6 c run --rm --userns $users --tmpfs /own:uid=5,gid=6 busybox stat -c %u:%g /own; done

# A log keeps its end.
c run --name short --log-opt max-size=32k --log-opt max-file=2 busybox seq 20000 > /dev/null
lines=$(c logs short | wc -l)
((lines > 400 && lines < 900)) || fail "the log has $lines lines"
prints 20000 c logs --tail 1 short
exits 125 'log driver "loki" is not supported' c run --log-driver loki busybox true

c network create unused
prints '3 1 2' c info -f '{{.Containers}} {{.ContainersRunning}} {{.Images}}'
exits 0 'Images +2 +1 .*Containers +3 +1 .*Local Volumes +1 +1 .*Build Cache +0 ' c system df
exits 1 'pass --force' c system prune < /dev/null
download=$DATA/node/images/tmp/interrupted.partial
echo half > "$download"
c image prune -f --filter label=none
prints half cat "$download"
exits 0 'Deleted Containers:.*Deleted Networks:.unused.*untagged: imported' c system prune -af --volumes
test ! -e "$download"
prints mounts c ps -a --format '{{.Names}}'
prints data c volume ls -q
c rm -f mounts
prints '' traces
