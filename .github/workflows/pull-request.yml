name: pull-request

on: pull_request

permissions:
  contents: read

concurrency:
  group: ${{ github.workflow }}-${{ github.ref }}
  cancel-in-progress: true

jobs:
  ci:
    runs-on: ubuntu-24.04
    timeout-minutes: 100
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The check of the released API reads the history.
          fetch-depth: 0

      - name: Free disk for models and tools
        run: sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/ghc /opt/hostedtoolcache

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none

      # The test of separate hosts makes network namespaces, and the releases' fixtures are opened in /dev/shm.
      - name: Test
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          docker run --rm --init --privileged --cgroupns private --shm-size 2g --volume /tmp --volume "$PWD:/src" --workdir /src \
            --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba" "docker.io/library/rust:$rust-bookworm" \
            .github/in-container .ci/run
