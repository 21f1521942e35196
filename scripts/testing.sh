# shellcheck shell=bash disable=SC2034 # the variables are for the scripts that source this
# Sourced by scripts/test and scripts/test-host, in the repository's root.

# Incremental compilation slows a first build. Set this to 1 while you edit and test in turns.
export CARGO_INCREMENTAL=${CARGO_INCREMENTAL:-0}
# Each test runs in the directory of its crate.
if [ -n "${CORACLE_TEST_BINARY:-}" ]; then CORACLE_TEST_BINARY=$(realpath -e "$CORACLE_TEST_BINARY"); fi

runner=(--config "target.'cfg(unix)'.runner = ['$PWD/scripts/test-runner']")
# Most tests mostly wait. .config/nextest.toml gives the others several slots.
slots=$((3 * $(nproc)))
mapfile -t first_tier < <(grep -Ev '^(#|$)' .config/first-tier.txt)

# Sets `nextest` to the program, if there is one, and `skipped` to the arguments that leave out host tests that cannot run.
find_tools() {
  local name
  nextest=$(PATH=$PATH:$PWD/target/conda-forge/bin command -v cargo-nextest) || true
  # Some tests run their own program as a helper process, or in a guest. Those entry points are not tests.
  skipped=(--skip subprocess_)
  if [ -e target/conda-forge/complete ]; then return; fi

  export CORACLE_TEST_SKIP=helm
  for name in upstream_components upstream_kubelet kube_scheduler upstreams_api_server kubeadm:: backup::disaster backup::s3 \
    with_compose for_compose keys_of_compose kubeadms_files flags_of_separate separate_api_server_runs_on_etcd; do
    skipped+=(--skip "$name")
  done
}

# Sets `logs` to an empty directory for this run. usage: start_logs NAME
start_logs() {
  logs=target/test-logs/$1
  rm -rf "$logs"
  mkdir -p "$logs"
  export CORACLE_TEST_TIMES=$PWD/$logs/times.tsv
  touch "$CORACLE_TEST_TIMES"
}

# Runs tests and keeps their output. It does not show those that pass within a second. usage: logged COMMAND...
logged() { "$@" 2>&1 | tee -a "$logs/tests" | sed -uE '/^ +PASS \[ +0\./d'; }

# Prints the costliest tests, the totals and the errors.
summarize() {
  echo "The costliest tests, in seconds of CPU and seconds elapsed. All are in $logs/times.tsv."
  LC_ALL=C sort -rn -o "$CORACLE_TEST_TIMES" "$CORACLE_TEST_TIMES"
  LC_ALL=C awk -F '\t' 'NR <= 10 { printf "%8.1f %8.1f  %s\n", $1, $2, $3 } { cpu += $1 } END { printf "%8.1f %8s  in all\n", cpu, "" }' \
    "$CORACLE_TEST_TIMES"
  # Logs of clusters follow each error, and push it out of the end of the output, which is all that some CI services show.
  grep -aEA2 '^ *Error: | panicked at ' "$logs/tests" | cut -c1-1000 || true
  grep -aE '^ *(Summary|FAIL|TIMEOUT|SIG[A-Z]+) \[|^test result: FAILED' "$logs/tests" | sort -u || true
}
