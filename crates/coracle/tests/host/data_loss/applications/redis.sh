# shellcheck shell=bash
# A Redis primary and its replica have no operator, and nothing in common but their image.
# The replica would copy whatever a restored primary has.
workload primary queue "$redis_server"
workload replica queue "$redis_server --replicaof primary 6379"
workload other other 'exec sleep 1d'
has() { [[ $(k exec "$1-0" -- redis-cli get writes) = "$2" ]]; }

eventually k exec primary-0 -- redis-cli -e set writes 10
eventually has replica 10
says 'all pods of image queue in namespace redis together' backup redis.backup --volumes --pause-timeout 2m
k exec primary-0 -- redis-cli -r 801 incr writes >/dev/null
eventually has replica 811

# Only the application with a survivor waits for a choice.
rm -r "$(dir_of data-primary-0)" "$(dir_of data-other-0)"
k delete pod primary-0
exits 3 'redis.backup --volumes --prefer-backup=redis/data-primary-0' restore redis.backup --volumes
[[ ! -e $(dir_of data-primary-0) && -d $(dir_of data-other-0) ]]

# The primary continues with the data of its replica.
restore redis.backup --volumes --copy-volume=redis/data-primary-0=data-replica-0
eventually has primary 811
has replica 811

# A StatefulSet that comes back must not start on an empty volume either.
copy=$(dir_of data-primary-0)
k delete statefulset/primary pvc/data-primary-0
eventually test ! -e "$copy"
exits 3 'pvc/data-primary-0 pod/primary-0' restore redis.backup --namespace redis
[[ ! -e $(dir_of data-primary-0) ]]
has replica 811

k exec replica-0 -- redis-cli replicaof no one
exits 1 'has no PVC redis/typo' restore redis.backup --namespace redis --prefer-backup=redis/typo
restore redis.backup --namespace redis --prefer-backup=redis/data-primary-0
eventually has primary 10
has replica 811
