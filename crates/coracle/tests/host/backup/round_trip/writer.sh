#!/bin/sh
# Writes rows to its volume, and reports to the judge which versions of the application it sees.
set -u
report() { echo "$*" >>"/reports/$POD_UID"; }
trap 'sleep 0.2; echo "last $VERSION" >>/data/rows; report stopped; exit' TERM

report started
[ -e /data/version ] || echo "$VERSION" >/data/version
until rm "/reports/$POD_UID.crash" 2>/dev/null; do
  read -r settings </settings/version
  read -r data </data/version
  report "sees $VERSION $settings $data"
  echo "row $VERSION" >>/data/rows
  sleep 1 &
  wait $!
done
