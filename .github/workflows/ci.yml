# Runs the tests. For a tag vVERSION with the version in Cargo.toml, it also publishes the packages.
#
# This workflow has not run on GitHub. It has only been checked with actionlint.
name: CI

on:
  push:
    branches: [main]
    tags: ["v*"]
  pull_request:

permissions: {}

concurrency:
  group: ${{ github.ref }}
  cancel-in-progress: ${{ github.event_name == 'pull_request' }}

defaults:
  run:
    shell: bash

env:
  RUST_VERSION: 1.95.0

jobs:
  test:
    runs-on: ubuntu-24.04
    timeout-minutes: 300
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          # The API check and the choice of slow groups read the history.
          fetch-depth: 0
          persist-credentials: false

      - name: Free 30 GB of disk
        run: |
          sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/{dotnet,swift} /opt/hostedtoolcache
          free=$(df --block-size=1G --output=avail /var/lib/docker | tail -n 1)
          ((free >= 30)) || { echo "the tests need 30 GB, but $((free)) are free; use a larger runner" >&2; exit 1; }

      - name: Install micromamba
        run: |
          "$CONDA/bin/conda" create --quiet --yes --prefix "$RUNNER_TEMP/micromamba" \
              --override-channels --channel conda-forge micromamba

      - name: Allow user namespaces for the tests of rootless agents
        run: sudo sysctl --write kernel.apparmor_restrict_unprivileged_userns=0

      # The tests install Debian 12's packages, and create cgroups, namespaces and overlay mounts.
      # They write to volumes, because an overlay's upper directory cannot be on another overlay.
      - name: Run the tests as root on Debian
        env:
          ALLOT_TEST_BASE: ${{ github.event.pull_request.base.sha || github.event.before }}
          ALLOT_TEST_LANDING: ${{ github.run_number }}
          # Every run builds from nothing, which would use up the usual budget.
          ALLOT_TEST_MINUTES: 120
        run: |
          # A new tag or a forced push has no base in this clone.
          git cat-file -e "$ALLOT_TEST_BASE^{commit}" 2> /dev/null || unset ALLOT_TEST_BASE
          docker run --rm --init --privileged --cgroupns host --shm-size 2g \
              --volume /tmp --volume /var/tmp --volume /var/cache/allotment --volume /root \
              --volume "$RUNNER_TEMP/micromamba/bin/micromamba:/usr/local/bin/micromamba:ro" \
              --volume "$PWD:/checkout:ro" --workdir /source \
              --env ALLOT_TEST_BASE --env ALLOT_TEST_LANDING --env ALLOT_TEST_MINUTES \
              "rust:$RUST_VERSION-bookworm" bash -ec 'cp -R /checkout/. .; bash .ci/run'

  packages:
    if: github.ref_type == 'tag'
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 240
    permissions:
      contents: read
    steps:
      - uses: actions/checkout@v5
        with:
          persist-credentials: false

      - name: Compare the tag with the version
        run: |
          machine=$(uname -m) . packaging/machine.sh
          if [ "$GITHUB_REF_NAME" != "v$version" ]; then
              echo "the tag is $GITHUB_REF_NAME, but Cargo.toml has $version; use the tag v$version" >&2
              exit 1
          fi

      - name: Install the build tools
        run: |
          sudo apt-get update
          sudo apt-get install --yes --no-install-recommends musl-tools python3-pip rpm
          rustup toolchain install "$RUST_VERSION" --profile minimal --target "$(uname -m)-unknown-linux-musl"
          rustup default "$RUST_VERSION"

      - name: Build the packages
        run: ALLOT_BUILD_COMMIT=${GITHUB_SHA:0:12} bash packaging/build.sh

      - name: Run the demo from the Debian package
        run: |
          sudo dpkg --install target/packages/*.deb
          sudo allot demo --exit

      - uses: actions/upload-artifact@v6
        with:
          name: ${{ matrix.runner }}
          path: target/packages/
          if-no-files-found: error
          compression-level: 0
          retention-days: 7

  # Only this job can write to the repository, so it runs none of the repository's code.
  publish:
    needs: [test, packages]
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    permissions:
      contents: write
    steps:
      - uses: actions/download-artifact@v7
        with:
          path: built

      - name: Merge and verify the checksums
        run: |
          mv built/*/allot* .
          sort --key 2 built/*/SHA256SUMS > SHA256SUMS
          sha256sum --check --strict SHA256SUMS

      - name: Publish the release
        env:
          GH_TOKEN: ${{ github.token }}
        run: |
          gh release create "$GITHUB_REF_NAME" allot* SHA256SUMS --repo "$GITHUB_REPOSITORY" --verify-tag \
              --title "Allotment ${GITHUB_REF_NAME#v}" \
              --notes "See the [changelog]($GITHUB_SERVER_URL/$GITHUB_REPOSITORY/blob/$GITHUB_REF_NAME/CHANGELOG.md)."
