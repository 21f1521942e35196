# shellcheck shell=bash
# No volume costs the others their backup: not one that is deleted meanwhile, one with a lease, or one of very many.
volumes=
for index in $(seq 66); do
  echo "{apiVersion: v1, kind: PersistentVolumeClaim, metadata: {name: v$index}, spec: $claim}" | sed '1i ---'
  volumes+="{name: v$index, persistentVolumeClaim: {claimName: v$index}},"
done >many.yaml
cat >>many.yaml <<END
---
{apiVersion: v1, kind: Pod, metadata: {name: many}, spec: {terminationGracePeriodSeconds: 0, volumes: [$volumes],
  containers: [{name: main, image: "$image", command: [sleep, 1d]}]}}
END
k create -f many.yaml >/dev/null
eventually k exec many -- true
workload short short 'exec sleep 1d'
first=$(dir_of v1)
short=$(dir_of data-short-0)

# The backup stalls in its first large volume until its output is read again.
head -c 24M /dev/urandom >"$first/table"
backup - --volumes 2>summary | {
  head -c 4M
  k delete statefulset/short pvc/data-short-0 >&2 </dev/null
  eventually test ! -e "$short" >&2
  cat
} >neighbors.backup
[[ ${PIPESTATUS[0]} = 0 ]]
says 'it was deleted during the backup' cat summary

rm -r data/volumes/*_neighbors_v*
says 'Restored 66 volumes' restore neighbors.backup --volumes
rm "$first/table"
exits 3 'see --namespace-timeout' backup late.backup --volumes --namespace-timeout 1ms

# Without a pod, no freeze can time out first. With a grace period, the deletion waits for the container.
k delete pod many --grace-period 1
coproc python3 "$here/lease.py" "$first/leased"
holder=$COPROC_PID
read -r _ <&"${COPROC[0]}"
others=$(k get pv -o name | grep -vF "$(k get pvc v1 -o 'jsonpath={.spec.volumeName}')" | cut -d/ -f2 | paste -sd,)
exits 3 'does not give up its lease' backup leased.backup --volumes --freeze-timeout 1s --exclude-volumes "$others"
kill "$holder"
