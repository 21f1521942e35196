# A container, an exec and a build step hold no writable file of the host but those that are made for them.
load

# From here on, this machine's /dev/null is a copy.
mknod -m 666 null c 1 3
mount --bind null /dev/null

# Prints each descriptor and each writable mount that is on one of the host's file systems.
mkdir context
{
    echo "devices='$(awk '$5 !~ /cgroup/ { print $3 }' /proc/self/mountinfo | xargs)'"
    cat << 'END'
check() { case " $devices " in *" $1 "*) echo "$2" ;; esac; }
for fd in /proc/[0-9]*/fd/*; do
    [ ! -e $fd ] || [ $fd -ef $0 ] || check $(stat -Lc %d $fd | awk '{ print int($1 / 256) % 4096 ":" $1 % 256 + int($1 / 1048576) * 256 }') $fd
done 2> /dev/null
awk '$6 ~ /^rw/ { print $3, $5 }' /proc/self/mountinfo | sort -k 2 | while read -r device path; do check $device $path; done
chmod 600 /dev/stdin /proc/keys /proc/timer_list 2>&- || true
END
} > context/held
own=$'/etc/hostname\n/etc/hosts\n/etc/resolv.conf'

printf 'FROM busybox\nCOPY held /\nRUN --mount=target=/context sh /held | cat > /of-step\n' > context/Dockerfile
c build -q -t held context
prints "$own" c run --rm held cat /of-step
prints "$own" c run --rm held sh /held
prints "$own" c run --rm --init --cap-add SYS_PTRACE held sh /held

c run -d --name idle held sleep 600
c exec -d idle sleep 600
prints "$own" c exec idle sh /held

# Without a null device of its own, an exec gets the host's on a read-only mount.
c exec idle sh -c 'rm /dev/null; mkfifo /dev/null'
exits 1 'Read-only file system' c exec idle sh -c 'cat; chmod 600 /dev/stdin'
c rm -f idle
prints 666 stat -c %a null
