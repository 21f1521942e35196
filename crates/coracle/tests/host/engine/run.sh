load
# Builds every command's flags, which finds conflicts between them.
"$CORACLE" completion bash > /dev/null
prints hello c run --rm busybox echo hello
exits 3 '^$' c run --rm busybox sh -c 'exit 3'
exits 127 'executable file not found' c run --rm busybox missing
exits 127 'no such file' c run --rm busybox /missing
exits 126 'permission denied' c run --rm busybox /etc/passwd
exits 125 'unexpected argument' c run --no-such-flag busybox
exits 125 'No such image' c run --pull never other
exits 125 'unable to find user' c run --rm -u stranger busybox true

# The streams stay apart and lose nothing, even with a slow reader.
c run --rm busybox sh -c 'echo out; echo err >&2' > out 2> err
prints $'out\nerr' cat out err
head -c 3000000 /dev/urandom > input
c run --rm -i busybox cat < input | (sleep 1; cat) > output
cmp input output
prints '' c run --rm busybox cat < input

# shellcheck disable=SC2238 # a file of that name
printf '# comment\nA=file\nB=file\n' > env
export INHERITED=yes
prints 'file flag yes 65534:65534 /new web' c run --rm --env-file env -e B=flag -e INHERITED -u nobody -w /new -h web \
    --entrypoint sh busybox -c 'echo $A $B $INHERITED $(id -u):$(id -g) $PWD $(hostname)'

id=$(c run -d --name main -l tier=web -e A=1 busybox sh -c "echo first; echo problem >&2; $IDLE")
eventually ready c logs main
exits 125 'already in use' c run --name main busybox true
exits 0 "^CONTAINER ID +IMAGE +COMMAND +CREATED +STATUS +PORTS +NAMES.${id:0:12} +busybox +\"sh -c .*…\" .* ago +Up .* main$" c ps
prints 'main web' c container ls --filter label=tier=web --format '{{.Names}} {{.Label "tier"}}'
prints '' c ps -q --filter name=other
prints "$id /main true" c inspect -f '{{.Id}} {{.Name}} {{.State.Running}}' "${id:0:5}"
exits 0 '"Layers"' c inspect busybox
exits 1 'No such object: other' c inspect other

prints '1 2 65534 /tmp' c exec -e B=2 -u nobody -w /tmp main sh -c 'echo $A $B $(id -u) $PWD'
c exec -i main cat < input | cmp - input
exits 4 '^$' c exec main sh -c 'exit 4'
exits 127 'not found' c exec main missing
prints left c exec main sh -c 'sleep 601 & echo left'
c exec -d main sleep 602
exits 0 '^UID +PID +PPID +C +STIME +TTY +TIME +CMD.root .*sleep 602' c top main
exits 0 '^CONTAINER ID +NAME +CPU % +MEM USAGE / LIMIT +MEM % +NET I/O +BLOCK I/O +PIDS.* main +[0-9.]+% +[0-9.]+.iB' \
    c stats --no-stream

prints $'first\nready' c logs main
exits 0 problem c logs main
c exec main sh -c 'echo last > /proc/1/fd/1'
eventually '^[0-9-]{10}T[0-9:.]+Z last$' c logs -t --tail 1 main
prints '' c logs --until 1h main
c logs -f main > followed 2>&1 &
eventually last cat followed
c exec main sh -c 'echo later > /proc/1/fd/1'
prints main c stop main
wait $!
grep -q later followed
prints main c rm main
prints '' traces
