load
c create --name once busybox sh -c 'echo run >> /count; wc -l < /count; exit 7' > /dev/null
prints Created c ps -a --format '{{.Status}}'
exits 7 '^1$' c start -a once
prints once c start once
prints 7 c wait once
prints $'1\n2' c logs once
exits 1 'not running' c exec once true
exits 1 'not running' c kill once
exits 1 'No such container: other' c rm other once

c run -d --name idle --restart always busybox sh -c "trap 'echo hangup' HUP; $IDLE" > /dev/null
eventually ready c logs idle
c kill -s HUP idle
eventually hangup c logs idle
exits 1 'stop it before' c rm idle
c pause idle
exits 0 '\(Paused\)' c ps
exits 1 'is paused' c exec idle true
c unpause idle
c exec idle true
pid=$(field idle .State.Pid)
c restart -t 120 idle
[[ $(field idle .State.Pid) != "$pid" ]]

# The policy restarts a container that exits by itself, but not one that is stopped, even while paused.
eventually 'ready.*ready' c logs idle
kill -KILL "$(field idle .State.Pid)"
eventually '^1 running$' c inspect -f '{{.RestartCount}} {{.State.Status}}' idle
eventually 'ready.*ready.*ready' c logs idle
c pause idle
c stop -t 120 idle
prints 'exited 0' c inspect -f '{{.State.Status}} {{.State.ExitCode}}' idle
c run -d --name failing --restart on-failure:2 busybox false > /dev/null
eventually '^2 exited$' c inspect -f '{{.RestartCount}} {{.State.Status}}' failing
c run -d --name looping --restart always busybox true > /dev/null
eventually '^[1-9]' field looping .RestartCount
c stop looping
prints exited field looping .State.Status

# A first process without a handler ignores SIGTERM.
c run -d --name stubborn busybox sleep 600 > /dev/null
c stop -t 1 stubborn
prints 137 c wait stubborn

# Signals to `run` go to the container.
"$CORACLE" run --data-dir "$DATA" --rm busybox sh -c "${IDLE/exit 0/exit 9}" > signalled &
eventually ready cat signalled
kill -TERM $!
wait $! && code=0 || code=$?
prints 9 echo $code

# Concurrent commands get distinct addresses, and only one of them gets a name.
for index in 1 2 3 4; do
    c run -d --rm busybox sleep 600 > "id$index" &
    c create --name contested busybox true > "contested$index" 2> /dev/null || true &
done
wait
[[ $(cat contested? | wc -l) == 1 ]]
# shellcheck disable=SC2046 # one word for each ID
[[ $(c inspect -f '{{.NetworkSettings.IPAddress}}' $(cat id?) | sort -u | wc -l) == 4 ]]
c restart -t 0 "$(cat id1)"
# shellcheck disable=SC2046 # one word for each ID
c rm -f $(c ps -q)
c container prune -f
prints '' traces
