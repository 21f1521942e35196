load
first_line() { c run --rm --name pipe busybox sh -c 'while :; do echo y; sleep 0.1; done' | head -n 1; return "${PIPESTATUS[0]}"; }
exits 1 'write /dev/stdout: broken pipe' first_line
c rm -f pipe

# Users of kind and minikube mean a cluster.
exits 125 'coracle up --name' c create cluster --name dev
exits 125 'coracle cluster stop NAME' "$CORACLE" stop

# A container starts while its collector, which has a published port, does not listen yet. No line is lost.
c run -d --name collector -p 24224:24224 busybox sleep 600
c run -d --name early --network none --log-driver fluentd --log-opt fluentd-retry-wait=50ms busybox sh -c "echo order-17; $IDLE"
exits 125 'failed to initialize logging' c run --rm --network none --log-driver fluentd --log-opt fluentd-address=:24225 busybox true
c exec -d collector sh -c 'sleep 600 | nc -l -p 24224 > /received'
eventually order-17 c exec collector strings /received
c rm -f early collector

# 80 MB, of which the last 64 to 66 MiB are kept.
c run -d --name long --log-driver local --log-opt max-size=16m --log-opt max-file=4 busybox sh -c 'yes $(printf %09999d 0) | head -n 8000; echo last'
prints 0 c wait long
(($(du -m "$(field long .LogPath)" | cut -f 1) <= 68)) || fail 'the log was not trimmed'
c logs long | uniq -c | cut -c -12 > counts
exits 0 '^ *6[6-9][0-9]{2} 0000. *1 last$' cat counts
prints last c logs --tail 1 long
