name: CI

on:
  push:
    branches: [main]
    tags: ['v*']
  pull_request:
  # New advisories appear without a commit, and the gate tries new seeds.
  schedule:
    - cron: '17 4 * * 1'

permissions:
  contents: read

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

env:
  CARGO_INCREMENTAL: '0'
  # The `rust-version` of Cargo.toml. The images below name it too.
  RUSTUP_TOOLCHAIN: '1.95.0'

jobs:
  user:
    name: Tests without root
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@v4
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Allow user namespaces, which Ubuntu restricts
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: cargo fetch --locked
      - run: cargo test --workspace --offline --no-fail-fast

  root:
    name: All tests and lints
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    # scripts/test installs its tools on Debian only. The tests make namespaces and cgroups and load kernel modules, and their
    # data directories cannot be on the container's overlay.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro --volume /tmp --volume /var/tmp
    steps:
      - uses: actions/checkout@v4
      - run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Allow user namespaces, which the Ubuntu host restricts
        run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - run: .ci/run
      - uses: actions/upload-artifact@v4
        with:
          name: manual
          path: target/manual/site
          if-no-files-found: error

  advisories:
    name: Advisories of dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@v4
      - uses: EmbarkStudios/cargo-deny-action@v2
        with:
          rust-version: ${{ env.RUSTUP_TOOLCHAIN }}
          command: check advisories

  packages:
    name: Packages for ${{ matrix.arch }}
    strategy:
      matrix:
        include:
          - arch: amd64
          - arch: arm64
            emulator: qemu-aarch64
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - run: apt-get update -q && apt-get install -y -q --no-install-recommends rpm
      - name: Install the tools for arm64
        if: matrix.arch == 'arm64'
        run: |
          apt-get install -y -q --no-install-recommends gcc-aarch64-linux-gnu libc6-dev-arm64-cross qemu-user
          rustup target add aarch64-unknown-linux-gnu
          dpkg --add-architecture arm64
      - name: Build the packages
        run: cargo xtask dist --arch ${{ matrix.arch }} --out packages
        env:
          CORACLE_COMMIT: ${{ github.sha }}
      - name: Install the Debian package
        run: dpkg --install packages/*.deb && ${{ matrix.emulator }} /usr/bin/coracle version
      - name: Compare the tag with the version
        if: github.ref_type == 'tag'
        run: test "$(${{ matrix.emulator }} /usr/bin/coracle --version)" = "coracle ${GITHUB_REF_NAME#v}"
      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ matrix.arch }}
          path: packages
          if-no-files-found: error

  gate:
    name: Gate of a release
    if: github.ref_type == 'tag' || github.event_name == 'schedule'
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 360
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro --volume /tmp --volume /var/tmp
    steps:
      # The earlier releases are built from their commits.
      - uses: actions/checkout@v4
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Allow user namespaces, which the Ubuntu host restricts
        run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/release-files
      - run: cd target/release-files && sha256sum coracle* install.sh >SHA256SUMS
      - name: Cache the earlier releases and the guests
        uses: actions/cache@v4
        with:
          key: gate-tools-${{ hashFiles('scripts/setup', 'scripts/build-old-releases', 'scripts/install-cargo-about') }}
          path: |
            target/0.*
            target/format-*
            target/guest-*
            target/cargo-about
      - name: Continue an earlier attempt of this run
        uses: actions/cache/restore@v4
        with:
          key: gate-run-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: gate-run-${{ github.run_id }}-
          path: target/gate/run
      # It ends before the job must, so that the next step can keep what has passed.
      - run: cargo xtask gate --packages target/release-files
        timeout-minutes: 340
      - if: failure()
        uses: actions/cache/save@v4
        with:
          key: gate-run-${{ github.run_id }}-${{ github.run_attempt }}
          path: target/gate/run

  fuzz:
    name: Fuzzing
    if: github.ref_type == 'tag' || github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@v4
      - uses: actions/cache@v4
        with:
          key: fuzz-corpus-${{ github.run_id }}
          restore-keys: fuzz-corpus-
          path: fuzz/corpus
      - run: cargo install --locked cargo-fuzz
      - run: scripts/fuzz 120
      - if: failure()
        uses: actions/upload-artifact@v4
        with:
          name: failing-inputs
          path: fuzz/artifacts

  release:
    name: Draft release
    if: github.ref_type == 'tag'
    needs: [user, root, advisories, packages, gate, fuzz]
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      contents: write
      id-token: write
      attestations: write
    steps:
      - uses: actions/checkout@v4
      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: release
      - name: Give the install script the address of this release
        run: |
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          sed "s|@RELEASE_URL@|$url|" packaging/install.sh >release/install.sh
      - run: cd release && sha256sum coracle* install.sh >SHA256SUMS
      - uses: actions/attest-build-provenance@v2
        with:
          subject-checksums: release/SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Coracle ${GITHUB_REF_NAME#v}" --notes "" release/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
