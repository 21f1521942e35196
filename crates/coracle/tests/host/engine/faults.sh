mkdir "$DATA"
mount -t tmpfs -o size=24m tmpfs "$DATA"
load
exits 125 'invalid --publish' c run -p 99999:80 busybox
exits 125 'must be absolute' c run -v data busybox
exits 125 'invalid container name' c run --name ../up busybox
exits 125 'does not exist' c run --mount type=bind,src=/missing,dst=/data busybox
exits 125 '6MB' c run -m 1k busybox
exits 125 'not available' c run --rm --cpuset-cpus 9999 busybox
exits 125 'error mounting' c run --rm -p 8080:80 -v /etc/passwd:/tmp busybox
exits 125 'no such address' c run --rm -p 203.0.113.9:80:80 busybox
exits 1 'template parsing error' c ps --format '{{.ID'
prints '' traces

# Whichever helper process is killed, the container stops and its port is freed.
parent() { awk '/^PPid:/ {print $2}' "/proc/$1/status"; }
c run -d --name victim -p 8080:80 busybox sleep 600 > /dev/null
kill -KILL "$(parent "$(field victim .State.Pid)")"
prints 137 c wait victim
c start victim
pid=$(field victim .State.Pid)
# The monitor of the first run may still be exiting.
monitors=$(grep -la "container-monito[r].*$(field victim .Id)" /proc/[0-9]*/cmdline 2> /dev/null | cut -d/ -f3)
kill -KILL $monitors || true
eventually 'No such file' ls "/proc/$pid"
prints 255 c wait victim
c run --rm -p 8080:80 busybox true
c rm victim
prints '' traces

# A build step dies with its build.
mkdir context
printf 'FROM busybox\nRUN echo step$((0))running; sleep 600\n' > context/Dockerfile
"$CORACLE" build --data-dir "$DATA" context > build.log 2>&1 &
eventually step0running cat build.log
kill -KILL $!
eventually '^$' traces

# On a full disk nothing new starts, and removing a container makes room.
c run -d --name ending busybox sh -c 'until [ -e /dev/shm/go ]; do sleep 0.1; done; exit 3' > /dev/null
c run -d --name lasting --restart always busybox sh -c "$IDLE" > /dev/null
c run -d --name filler busybox sh -c 'while [ ! -e /go ]; do sleep 0.1; done; cat /dev/zero > /big; exec sleep 600' > /dev/null
c exec filler touch /go
eventually ' 0$' df --output=avail "$DATA"
exits 125 'no space left' c run --rm busybox true
c exec ending touch /dev/shm/go || true
prints 3 c wait ending
prints 3 field ending .State.ExitCode
c exec lasting kill 1 || true
eventually 'no space left' field lasting .State.Error
c stop -t 0 filler
c rm filler ending
eventually running field lasting .State.Status
c rm -f lasting
c run --rm busybox true
prints '' traces

# `reset` works where no cluster ever ran, even if the data directory is gone.
c run -d -p 8080:80 --restart always busybox sleep 600 > /dev/null
cgroups=$(cgroups)
c reset --keep-engine=false --yes
prints '' ls -A "$DATA"
load
c run -d busybox sleep 600 > /dev/null
umount -l "$DATA"
c reset --keep-engine=false --yes
for cgroup in $cgroups; do [[ ! -e $cgroup ]] || fail "$cgroup was kept"; done
prints '' nft list tables
exits 1 '' grep ceng /proc/net/dev
