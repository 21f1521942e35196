name: Prepare a build
description: Frees disk space on one of GitHub's runners, and caches the Rust build.

inputs:
  cache:
    description: Name of the cache. Jobs with the same build can share one. The default is the job's ID.

runs:
  using: composite
  steps:
    # A job in a container mounts these directories of the runner below /unused.
    - name: Remove the runner's SDKs for Android, .NET and Haskell
      if: runner.environment == 'github-hosted'
      shell: bash
      run: |
        if [ -d /unused ]; then
          find /unused -mindepth 2 -delete
        else
          sudo rm -rf /usr/local/lib/android /usr/share/dotnet /usr/local/.ghcup
        fi
        df -h .
    # A checkout gives our sources new times, so Cargo compiles our crates again. The cache therefore leaves out their libraries
    # and the test programs. It also leaves out the tools that scripts/setup puts into target/.
    - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
      with:
        key: rust-${{ inputs.cache || github.job }}-${{ env.RUSTUP_TOOLCHAIN }}-${{ hashFiles('Cargo.lock', 'Cargo.toml', '.cargo/config.toml') }}
        path: |
          ~/.cargo/registry
          /usr/local/cargo/registry
          target/*/.fingerprint
          target/*/build
          target/*/deps
          target/*-linux-gnu/*/.fingerprint
          target/*-linux-gnu/*/build
          target/*-linux-gnu/*/deps/lib*
          !target/*-linux-gnu/*/deps/libcoracle*
