# shellcheck shell=bash
# Root and the user ada each have a cluster in her kubeconfig.
export KUBECONFIG=$PWD/config
ada() { ../as-ada env KUBECONFIG="$KUBECONFIG" coracle "$@"; }
kubectl config set-context production
kubectl config use-context production
coracle up --name of-root --detach --no-node
chown 1234 config
ada up --name dev --detach --no-node

coracle cluster rm of-root >removal.txt
exits 1 '' grep 'current context' removal.txt
says "The current context in $KUBECONFIG is now \`production\`" ada cluster rm dev
