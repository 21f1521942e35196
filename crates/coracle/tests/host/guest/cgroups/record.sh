# Prints `CGROUP FACT` for each setting of the cgroup $1 and of those below it, and for the first process of each.
set -eu
# The enabled controllers of an empty cgroup depend on its history. Those of the others show in their children's files.
find "$1" -type f -perm -u=rw ! -name cgroup.procs ! -name cgroup.threads ! -name '*.pressure' ! -name '*.peak' \
  ! -name cgroup.subtree_control -exec grep -H . {} + | sed 's|/\([^/:]*\):| \1 |'
find "$1" -type d | while read -r cgroup; do
  read -r pid <"$cgroup/cgroup.procs" || continue
  read -r score <"/proc/$pid/oom_score_adj"
  read -r profile mode <"/proc/$pid/attr/apparmor/current"
  echo "$cgroup oom_score_adj $score"
  echo "$cgroup AppArmor ${mode:-$profile}"
done
