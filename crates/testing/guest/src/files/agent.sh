#!/bin/sh
# Runs the scripts that the test sends through the virtio serial port "agent". A request is the script's length on one line,
# then the script. A response is the exit code and the output's length on one line, then the output. When the test closes the
# port, the guest powers off.
# A test may add this file, to change the process that runs its scripts.
# shellcheck source=/dev/null
if [ -e /etc/before-agent ]; then . /etc/before-agent; fi
port=
for name in /sys/class/virtio-ports/*/name; do
  if [ "$(cat "$name")" = agent ]; then
    port=${name%/name}
    port=/dev/${port##*/}
  fi
done
exec 3<>"$port"
echo ready >&3
while read -r length <&3; do
  head -c "$length" <&3 >/run/agent.script
  sh /run/agent.script >/run/agent.output 2>&1 </dev/null 3>&-
  code=$?
  # Background processes may still be writing.
  cp /run/agent.output /run/agent.response
  echo "$code $(wc -c </run/agent.response)" >&3
  cat /run/agent.response >&3
done
poweroff -f
