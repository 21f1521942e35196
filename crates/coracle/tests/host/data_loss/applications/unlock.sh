# shellcheck shell=bash
# The post hook runs after the death of the backup, and after the death of the node's process.
workload db db 'exec sleep 1d'
data=$(dir_of data-db-0)
k annotate pod db-0 "$post/command"='["rm", "locked"]' "$pre/timeout"=5m \
  "$pre/command"='["sh", "-c", "touch locked; while [ -e hold ]; do sleep 0.1; done"]'

for victim in backup node; do
  touch "$data/hold"
  coracle backup --data-dir data "$victim.backup" --volumes --hooks &
  command=$!
  eventually test -e "$data/locked"

  kill -KILL "$command"
  if [[ $victim = node ]]; then
    stop KILL
    start
  fi
  rm "$data/hold"
  eventually test ! -e "$data/locked"
done
