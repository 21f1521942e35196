# shellcheck shell=bash
# A program stores each upload and then counts it in a database of another image, so the two differ by at most one.
workload db db "$redis_server"
eventually k exec db-0 -- redis-cli -e set uploads 0
workload web web '[ -e files ] && exec sleep 1d; n=0; while :; do echo >>files; n=$((n + 1));
  until redis-cli -e -h db set uploads $n; do sleep 1; done >/dev/null; usleep 50000; done'
count() { k exec db-0 -- redis-cli -e get uploads; }
is_counting() { (($(count) > 0)); }
eventually is_counting

k annotate pod db-0 "$pre/command"='["touch", "locked"]' "$post/command"='["mv", "locked", "unlocked"]'
output=$(backup apart.backup --volumes --pause-timeout 1ms)
says 'The applications of namespace uploads were captured one at a time' echo "$output"
says 'pass --hooks' echo "$output"
k exec db-0 -- test ! -e unlocked

k annotate pod web-0 "$pre/command"='["sleep", "1h"]' "$pre/timeout"=100ms
exits 3 'Failed:   the pre hook of pod uploads/web-0' backup failed.backup --volumes --hooks
k exec db-0 -- rm unlocked

# The name is enough for a refusal, so this stand-in must not run.
k annotate --overwrite pod web-0 "$pre/command"='["sh", "-c", "touch frozen # fsfreeze --freeze /data"]'
exits 3 "fsfreeze would freeze the node's own file system" backup frozen.backup --volumes --hooks
k exec web-0 -- test ! -e frozen
k exec db-0 -- rm unlocked

k annotate --overwrite pod web-0 "$pre/command"='["sleep", "1h"]' "$pre/on-error"=Continue
says 'all pods of namespace uploads together' backup uploads.backup --volumes --hooks --pause-timeout 2m
k exec db-0 -- test -e unlocked

k delete namespace uploads
says 'captured after the hook' restore uploads.backup --namespace uploads --prefer-backup
eventually count
k exec db-0 -- test -e locked
uncounted=$(($(wc -l <"$(dir_of data-web-0)/files") - $(count)))
((uncounted == 0 || uncounted == 1))
