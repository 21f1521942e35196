# The RuntimeDefault profile. It permits what containerd's default profile permits.
profile {NAME} flags=(attach_disconnected,mediate_deleted) {
  capability,
  file,
  network,
  unix,
  umount,
  deny mount,

  # The sender's own profile decides who may signal and inspect containers. Coracle's changes with its package.
  signal (receive),
  ptrace (readby,tracedby),

  # Containers may signal and trace each other. Where unconfined processes may not change their profile, as on Ubuntu,
  # the kernel stacks this one on theirs.
  signal (send) peer={NAME},
  signal (send) peer={NAME}//&*,
  signal (send) peer=*//&{NAME},
  ptrace (read,trace) peer={NAME},
  ptrace (read,trace) peer={NAME}//&*,
  ptrace (read,trace) peer=*//&{NAME},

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

  profile {REVISION} {}
}
