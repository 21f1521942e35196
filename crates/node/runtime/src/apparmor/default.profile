# The RuntimeDefault profile. It permits what containerd's default profile permits.
profile {NAME} flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,
  deny mount,

  # The host may signal and inspect containers. Containers may signal and trace each other.
  signal (receive) peer=unconfined,
  signal (receive) peer="{DAEMON}",
  signal (send,receive) peer={NAME},
  ptrace (readby,tracedby),
  ptrace (read,trace) peer={NAME},

  # In /proc, only /proc/PID/** and /proc/sys/kernel/shm* are writable.
  deny /proc/* w,
  deny /proc/[^1-9s/]*/** w,
  deny /proc/s{[^y/]*,y[^s/]*,ys?*}/** w,
  deny /proc/sys/[^k]** w,
  deny /proc/sys/kernel/{?,??,[^s][^h][^m]**} w,
  deny /proc/{kcore,sysrq-trigger} rwklx,

  # In /sys, only /sys/fs/cgroup is writable.
  deny /sys/{[^f]*,f[^s]*}/** wklx,
  deny /sys/fs/{[^c]*,c[^g]*,cg[^r]*}/** wklx,
  deny /sys/{firmware,kernel/security,devices/virtual/powercap}/** rwklx,
}
