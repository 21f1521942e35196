name: CI

on:
  push:
    branches: [main]
    tags: ['v*']
  pull_request:
  # New advisories appear without a commit, and the gate tries new seeds.
  schedule:
    - cron: '17 4 * * 1'
  workflow_dispatch:

permissions:
  contents: read

concurrency:
  group: ${{ github.event_name }}-${{ github.ref }}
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
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: ./.github/actions/prepare-build
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - name: Allow user namespaces, which Ubuntu restricts
        run: sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
      - run: cargo fetch --locked
      - run: cargo test --workspace --offline --no-fail-fast

  root:
    name: All tests and lints
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    # scripts/setup installs the tools, Go and Java included, on Debian only. The tests make namespaces and cgroups and load kernel
    # modules, and their data directories cannot be on the container's overlay.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro --volume /tmp --volume /var/tmp
      volumes: ['/usr/local/lib/android:/unused/android', '/usr/share/dotnet:/unused/dotnet', '/usr/local/.ghcup:/unused/ghcup']
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - run: git config --global --add safe.directory "$PWD"
      - uses: ./.github/actions/prepare-build
      - run: rustup component add clippy rustfmt
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Allow user namespaces, which the Ubuntu host restricts
        run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - run: .ci/run
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: manual
          path: target/manual/site
          if-no-files-found: error

  advisories:
    name: Advisories of dependencies
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: EmbarkStudios/cargo-deny-action@91bf2b620e09e18d6eb78b92e7861937469acedb # v2.0.17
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
    timeout-minutes: 240
    # The training of the binary runs clusters.
    container:
      image: rust:1.95.0-bookworm
      options: --privileged --init --cgroupns=host --volume /lib/modules:/lib/modules:ro --volume /tmp --volume /var/tmp
      volumes: ['/usr/local/lib/android:/unused/android', '/usr/share/dotnet:/unused/dotnet', '/usr/local/.ghcup:/unused/ghcup']
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: ./.github/actions/prepare-build
        with:
          cache: packages-${{ matrix.arch }}
      - run: apt-get update -q && apt-get install -y -q --no-install-recommends rpm
      - name: Install the tools of the training
        if: matrix.arch == 'amd64'
        run: |
          apt-get install -y -q --no-install-recommends busybox-static iproute2 iptables procps python3 tcpdump
          rustup component add llvm-tools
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
      - uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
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
      volumes: ['/usr/local/lib/android:/unused/android', '/usr/share/dotnet:/unused/dotnet', '/usr/local/.ghcup:/unused/ghcup']
    steps:
      # The last release is built from its commit.
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
        with:
          fetch-depth: 0
      - run: git config --global --add safe.directory "$PWD"
      - uses: ./.github/actions/prepare-build
        with:
          cache: root
      - uses: mamba-org/setup-micromamba@add3a49764cedee8ee24e82dfde87f5bc2914462 # v2.0.7
        with:
          micromamba-binary-path: /usr/local/bin/micromamba
          init-shell: none
      - name: Allow user namespaces, which the Ubuntu host restricts
        run: echo 0 >/proc/sys/kernel/apparmor_restrict_unprivileged_userns
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          pattern: packages-*
          merge-multiple: true
          path: target/release-files
      - run: cd target/release-files && sha256sum coracle* install.sh >SHA256SUMS
      - name: Cache the last release and the guests
        uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          key: gate-tools-${{ hashFiles('scripts/setup', 'scripts/build-old-releases', 'scripts/install-cargo-about') }}
          path: |
            target/0.*
            target/guest-*
            target/cargo-about
      - name: Continue an earlier attempt of this run
        uses: actions/cache/restore@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          key: gate-run-${{ github.run_id }}-${{ github.run_attempt }}
          restore-keys: gate-run-${{ github.run_id }}-
          path: target/gate/record.txt
      # It ends before the job must, so that the next step can keep what has passed.
      - run: cargo xtask gate --packages target/release-files
        timeout-minutes: 340
      - name: Show the result
        run: sed -n '/result of cargo xtask gate/,/<!-- end/p' docs/reference/conformance.md >>"$GITHUB_STEP_SUMMARY"
      - if: failure()
        uses: actions/cache/save@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          key: gate-run-${{ github.run_id }}-${{ github.run_attempt }}
          path: target/gate/record.txt

  suites:
    name: Upstream's ${{ matrix.suite }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    strategy:
      fail-fast: false
      matrix:
        include:
          - suite: conformance
            program: e2e.test
          - suite: critest
            program: critest
    env:
      KUBERNETES_VERSION: v1.37.3
      CRI_TOOLS_VERSION: v1.36.0
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: ./.github/actions/prepare-build
      - run: rustup toolchain install "$RUSTUP_TOOLCHAIN" --profile minimal
      - run: cargo build --locked --package xtask
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: packages-amd64
          path: packages
      - run: sudo apt-get install -y -q --no-install-recommends ./packages/*.deb
      - name: Download e2e.test and kubectl
        if: matrix.suite == 'conformance'
        run: |
          mkdir upstream
          for part in test client; do
            curl -fsSL --retry 3 -o archive.tar.gz "https://dl.k8s.io/$KUBERNETES_VERSION/kubernetes-$part-linux-amd64.tar.gz"
            tar -xzf archive.tar.gz -C upstream --strip-components=3 "kubernetes/$part/bin"
          done
      - name: Download critest
        if: matrix.suite == 'critest'
        run: |
          mkdir upstream
          release=https://github.com/kubernetes-sigs/cri-tools/releases/download/$CRI_TOOLS_VERSION
          curl -fsSL --retry 3 -o archive.tar.gz "$release/critest-$CRI_TOOLS_VERSION-linux-amd64.tar.gz"
          tar -xzf archive.tar.gz -C upstream
      # It ends before the job must, so that the next step can keep the logs.
      - name: Run the suite
        timeout-minutes: 270
        # Naming the shell turns on pipefail.
        shell: bash
        run: |
          sudo env "PATH=$PWD/upstream:$PATH" target/x86_64-unknown-linux-gnu/debug/xtask ${{ matrix.suite }} \
            upstream/${{ matrix.program }} --coracle /usr/bin/coracle --out results | tee -a "$GITHUB_STEP_SUMMARY"
      - if: always()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
        with:
          name: results-${{ matrix.suite }}
          path: results

  registries:
    name: Pull ${{ matrix.image }}
    if: github.event_name == 'schedule' || github.event_name == 'workflow_dispatch'
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 15
    strategy:
      fail-fast: false
      matrix:
        image:
          - docker.io/library/busybox:1.37.0
          - gcr.io/distroless/static-debian12:latest
          - ghcr.io/containerd/busybox:1.36
          - mcr.microsoft.com/azurelinux/base/core:3.0
          - public.ecr.aws/docker/library/busybox:1.37.0
          - quay.io/prometheus/busybox:latest
          - registry.k8s.io/pause:3.10
    steps:
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          name: packages-amd64
          path: packages
      - run: sudo apt-get install -y -q --no-install-recommends ./packages/*.deb
      - run: sudo coracle pull ${{ matrix.image }}

  fuzz:
    name: Fuzzing
    if: github.ref_type == 'tag' || github.event_name == 'schedule'
    runs-on: ubuntu-24.04
    timeout-minutes: 150
    container: rust:1.95.0-bookworm
    steps:
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: actions/cache@0057852bfaa89a56745cba8c7296529d2fc39830 # v4.3.0
        with:
          key: fuzz-corpus-${{ github.run_id }}
          restore-keys: fuzz-corpus-
          path: fuzz/corpus
      - run: cargo install --locked cargo-fuzz@0.13.2
      - run: scripts/fuzz 120
      - if: failure()
        uses: actions/upload-artifact@ea165f8d65b6e75b540449e92b4886f43607fa02 # v4.6.2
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
      - uses: actions/checkout@11d5960a326750d5838078e36cf38b85af677262 # v4.4.0
      - uses: actions/download-artifact@d3f86a106a0bac45b974a628896c90dbdf5c8093 # v4.3.0
        with:
          pattern: packages-*
          merge-multiple: true
          path: release
      - name: Give the install script the address of this release
        run: |
          url=$GITHUB_SERVER_URL/$GITHUB_REPOSITORY/releases/download/$GITHUB_REF_NAME
          sed "s|@RELEASE_URL@|$url|" packaging/install.sh >release/install.sh
      - run: cd release && sha256sum coracle* install.sh >SHA256SUMS
      - uses: actions/attest-build-provenance@e8998f949152b193b063cb0ec769d69d929409be # v2.4.0
        with:
          subject-checksums: release/SHA256SUMS
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --title "Coracle ${GITHUB_REF_NAME#v}" --notes "" release/*
        env:
          GH_TOKEN: ${{ github.token }}
          GH_REPO: ${{ github.repository }}
