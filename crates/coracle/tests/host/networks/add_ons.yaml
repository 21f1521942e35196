# Relies on what Multus's daemon and Istio's node agent do. The plugin `outer` passes each call to this pod, which finds
# the network namespace and Coracle's plugin in its own mounts, and runs that plugin in the host's root.
apiVersion: v1
kind: Pod
metadata: {name: daemon}
spec:
  hostNetwork: true
  terminationGracePeriodSeconds: 1
  volumes:
    - {name: root, hostPath: {path: /}}
    - {name: configurations, hostPath: {path: /etc/cni/net.d}}
    - {name: plugins, hostPath: {path: /opt/cni/bin}}
    - {name: namespaces, hostPath: {path: /var/run/netns}}
  containers:
    - name: daemon
      image: IMAGE
      volumeMounts:
        - {name: root, mountPath: /hostroot, mountPropagation: HostToContainer}
        - {name: configurations, mountPath: /etc/cni/net.d}
        - {name: plugins, mountPath: /opt/cni/bin}
        - {name: namespaces, mountPath: /host/var/run/netns, mountPropagation: HostToContainer}
      command: [sh, -ec]
      args:
        - |
          cd /hostroot/run
          [ -p request ] || mkfifo request response
          printf '#!/bin/sh\nexport -p | grep CNI_ >/run/request; cat /run/response\n' >/opt/cni/bin/outer
          chmod +x /opt/cni/bin/outer
          sed 's/"plugins":\[{//; s/}]//' /etc/cni/net.d/*.conflist >/delegate
          echo '{"cniVersion": "0.3.1", "name": "outer", "type": "outer"}' >/etc/cni/net.d/00-multus.conf
          echo installed
          while eval "$(cat request)"; do
            echo "$CNI_COMMAND ${CNI_NETNS%/*} $(grep " /host$CNI_NETNS " /proc/mounts | cut -d' ' -f3)"
            test -f /opt/cni/bin/coracle
            chroot /hostroot /opt/cni/bin/coracle </delegate >response
          done
