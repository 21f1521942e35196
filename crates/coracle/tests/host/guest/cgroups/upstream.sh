# Starts upstream's kubelet and containerd as services of the guest, for the Node `theirs`. Their files are in /srv.
set -eu
cd /srv
PATH=/srv/containerd:$PATH
cat >containerd.toml <<END
version = 3
disabled_plugins = ["io.containerd.internal.v1.opt", "io.containerd.nri.v1.nri"]
[timeouts]
"io.containerd.timeout.task.state" = "2m"
[plugins."io.containerd.cri.v1.images"]
pinned_images = { sandbox = "${image:?}" }
[plugins."io.containerd.cri.v1.runtime"]
cni = { conf_dir = "/srv/no-network" }
containerd.runtimes.runc = { runtime_type = "io.containerd.runc.v2", options = { SystemdCgroup = true } }
END
cat >kubelet.yaml <<END
apiVersion: kubelet.config.k8s.io/v1beta1
kind: KubeletConfiguration
cgroupDriver: systemd
healthzPort: 0
makeIPTablesUtilChains: false
podLogsDir: /srv/logs
port: 10260
runtimeRequestTimeout: 10m
END

systemd-run --quiet --unit containerd --service-type notify --setenv PATH --property Delegate=yes \
  --property KillMode=process --property OOMScoreAdjust=-999 containerd --config /srv/containerd.toml
tar -c -C image blobs index.json oci-layout | ctr --namespace k8s.io images import --local -
cat >/etc/systemd/system/kubelet.service <<END
[Service]
Type=notify
Restart=always
ExecStart=/srv/kubelet --config /srv/kubelet.yaml --kubeconfig /srv/kubeconfig --hostname-override theirs --root-dir /srv/root
END
systemctl start kubelet
