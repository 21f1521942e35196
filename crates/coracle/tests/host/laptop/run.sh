# shellcheck shell=bash disable=SC2016
# `cluster run` of an ordinary user.
has_none() { [[ -z $(coracle cluster ls -q) ]]; }

cat >failing <<END
coracle load -i ../busybox
coracle kubectl create secret generic password --from-literal a=b
coracle kubectl run app --image busybox:1 --restart Never -- sh -c 'echo last words; exit 3'
coracle kubectl wait pod/app --for 'jsonpath={.status.phase}=Failed' --timeout 3m
coracle backup --file saved.backup
exit 7
END
# A writer of the kubeconfig need not wait for the lock on its directory.
coracle cluster run --no-node -- sh -c 'flock --nonblock "${KUBECONFIG%/*}" true'
coracle cluster run --no-node -- coracle why -A
says 'Server Version: v1.34' coracle cluster run --no-node --kubernetes-version 1.34 -- coracle kubectl version
# The command gets a kubectl, and what it leaves behind is ended, in any session.
says kube-system env PATH=/none "$(command -v coracle)" cluster run --no-node -- kubectl get namespaces
coracle cluster run --no-node -- sh -c 'exec 9>left; flock 9; coracle kubectl proxy -p 0 & timeout 999 sleep 999 & setsid sleep 999 &'
flock --nonblock left true
says node-2 coracle cluster run --nodes 2 -- coracle kubectl get nodes &
exits 7 'exited with code 3' coracle cluster run --artifacts kept -- sh -e failing
wait $!
grep 'last words' kept/run-*/logs/default/app/app.log
grep 'name: app' kept/run-*/objects/pods.yaml
exits 2 '' ls kept/run-*/objects/secrets.yaml
coracle cluster run --from saved.backup -- coracle kubectl get secret password
# A copy runs beside its original.
coracle cluster run --no-node -- sh -ec 'coracle backup --file api.backup; coracle cluster run --no-node --from api.backup -- true'

mkdir manifests
echo '{apiVersion: v1, kind: ConfigMap, metadata: {name: typo}, date: {a: b}}' >manifests/typo.yaml
exits 125 'not applied: manifests/typo.yaml' coracle cluster run --no-node --apply manifests -- touch ran
mv manifests/{typo,kustomization}.yaml
exits 125 'kubectl kustomize' coracle cluster run --no-node --apply manifests -- touch ran
echo '{apiVersion: apps/v1, kind: Deploymnet, metadata: {name: typo}}' >typo.YAML
coracle cluster run --no-node --apply typo.YAML -- touch ran 2>said || true
[[ $(<said) = *'no such kind in apps/v1' && $(<said) != *'no fault'* && $(<said) != *retrying* ]]
[[ ! -e ran ]]
for hook in pre-install pre-delete test; do
  printf -- '---\n{apiVersion: v1, kind: Secret, metadata: {name: %s, annotations: {helm.sh/hook: %s}}}\n' $hook $hook
done >chart
[[ $(coracle cluster run --no-node --apply chart -- coracle kubectl get secrets -o name) = secret/pre-install ]]
mkdir secrets
echo '{apiVersion: v1, kind: Secret, metadata: {name: pin}, stringData: {pin: 47114711}}' >secrets/pin.yaml
output=$(coracle cluster run --no-node --apply secrets -- true 2>&1 || true)
[[ $output == *'stringData.pin must be a string'* && $output != *47114711* ]]

# The command sends the signal to `cluster run`.
exits 143 '' coracle cluster run --no-node -- sh -c 'exec 9>held; flock 9; sleep 999 >/dev/null 2>&1 & kill -TERM $PPID; wait'
# The shell's child has ended too, and released its lock.
eventually flock --nonblock held true
has_none
exits 137 '' coracle cluster run -- sh -c 'exec 9>held >/dev/null 2>&1; flock 9; sleep 999 &
  coracle kubectl get nodes; kill -KILL $PPID; wait'
eventually flock --nonblock held true
eventually has_none
[[ ! -e ~/.kube ]]
# The image that was loaded is the user's.
coracle reset --keep-engine=false --yes
