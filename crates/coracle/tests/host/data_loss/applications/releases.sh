# shellcheck shell=bash
# Two releases of one chart share a small disk. Each comes back without the other, and a replacement loses neither.
disk=data/disks/small
mkdir -p $disk
mount -t tmpfs -o size=40m small $disk
k create -f - <<<'---
{apiVersion: storage.k8s.io/v1, kind: StorageClass, metadata: {name: small}, provisioner: coracle.local/local-path,
  volumeBindingMode: WaitForFirstConsumer, parameters: {disk: small}}'
for name in wiki payroll; do
  k create -f - <<END
---
{apiVersion: apps/v1, kind: StatefulSet, metadata: {name: $name, annotations: {meta.helm.sh/release-name: $name}},
  spec: {selector: {matchLabels: {app: $name}},
    volumeClaimTemplates: [{metadata: {name: data}, spec: {storageClassName: small, ${claim:1}}],
    template: {metadata: {labels: {app: $name}}, spec: {terminationGracePeriodSeconds: 1,
      containers: [{name: main, image: "$image", command: [sleep, 1d], volumeMounts: [{name: data, mountPath: /data}]}]}}}}
END
done
for name in wiki payroll; do eventually k exec $name-0 -- sh -c "echo rows of $name >/data/rows"; done
replace() { restore releases.backup --namespace releases --replace; }
last_command() { grep -m1 '^  coracle restore' replaced.log; }

# Each small file takes a whole block, so these need 8 MiB.
head -c 2k /dev/zero | split -b 1 -a 3 - "$(dir_of data-payroll-0)/part-"
TMPDIR=/nowhere backup releases.backup
backup objects.backup --file

lost=$(dir_of data-wiki-0)
k delete statefulset/wiki pvc/data-wiki-0
eventually test ! -e "$lost"
restore releases.backup --namespace releases
eventually says 'rows of wiki' k exec wiki-0 -- cat /data/rows

# A replacement that cannot finish stops nothing.
k exec wiki-0 -- sh -c 'echo newer >/data/rows; touch /running'
k create configmap newer
fallocate -l 20M $disk/filler
exits 1 'has room for' restore releases.backup --namespace releases --replace --dry-run
exits 1 'has room for' replace
exits 1 'lacks the volume of PVC releases/data-wiki-0' restore objects.backup --namespace releases --replace
k exec wiki-0 -- test -e /running

# The disk fills up while this pod holds the replacement. The retained volumes are then the only copy of the newer rows.
rm $disk/filler
k patch pod wiki-0 -p '{"metadata": {"finalizers": ["test.kubernetes.io/hold"]}}'
TMPDIR=/nowhere replace >replaced.log 2>&1 &
replacement=$!
eventually says 20 k get pod wiki-0 -o 'jsonpath={.metadata.deletionTimestamp}'
cat /dev/zero >$disk/filler || true
k patch pod wiki-0 -p '{"metadata": {"finalizers": null}}'
if wait $replacement; then false; fi
says 'No space left' cat replaced.log
findings=$(coracle status --data-dir data || true)
[[ $findings == *RestoreUnfinished* && $findings != *unretain* ]]
exits 1 'a restore has not finished' coracle unretain --data-dir data --delete-released

# The way back leaves PVs that never got their directory.
rm $disk/filler
eval "$(last_command)" >replaced.log
says 'restored 2 volumes' cat replaced.log
eventually says newer k exec wiki-0 -- cat /data/rows
says 'it has no directory, and no PVC uses it' backup later.backup

# Nor does a PV that a killed replacement was filling wait for the next PVC of its name.
coracle restore --data-dir data releases.backup --namespace releases --replace >replaced.log &
replacement=$!
until compgen -G "$disk/.incoming-*" || ! kill -0 $replacement; do sleep 0.01; done
kill -KILL $replacement || true
eval "$(last_command)"
eventually says newer k exec wiki-0 -- cat /data/rows
[[ $(k get pv) != *Available* ]]
coracle unretain --data-dir data --delete-released
has_two_volumes() { [[ $(k get pv | grep -c ' releases/') = 2 && $(find $disk -maxdepth 1 -name 'pvc-*' | wc -l) = 2 ]]; }
eventually has_two_volumes

# No way back pretends to lead to data that is gone.
replace >replaced.log
eventually says 'rows of wiki' k exec wiki-0 -- cat /data/rows
coracle unretain --data-dir data --delete-released
eventually has_two_volumes
exits 1 'which PVC releases/data-wiki-0 had, is gone' eval "$(last_command)"
