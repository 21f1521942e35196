# shellcheck shell=bash
# Lists the files that PostgreSQL needs: those of the current directory, its prefix, by relative path, and the host's by absolute path.
set -euo pipefail
programs=(bin/{initdb,postgres,psql} lib/{dict_snowball,plpgsql}.so)
printf '%s\n' "${programs[@]}" share/*.{bki,sample,sql,txt} share/extension/plpgsql* share/timezonesets/Default share/tsearch_data/*.stop
ldd "${programs[@]}" | grep -oP '\s\K/\S+' | sed "s|^$(pwd -P)/.*/|lib/|" | sort -u
