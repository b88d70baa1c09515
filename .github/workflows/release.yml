# Audits the dependencies, runs every test, builds the wheels, the archive, the images and the chart from a tag vVERSION,
# and drafts a release. It uploads nothing to PyPI.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  audit:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      # Outside the checkout, whose Cargo configuration is for the workspace alone.
      - name: Install cargo-audit
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$rust" --profile minimal
          rustup default "$rust"
          cd "$RUNNER_TEMP"
          cargo install --locked --version 0.23.0 cargo-audit

      - name: Check Cargo.lock against the RustSec advisories
        run: make audit

  plan:
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    outputs:
      commands: ${{ steps.list.outputs.commands }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Check the tag against the versions
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -qxF "version = \"$version\"" Cargo.toml || { echo "Cargo.toml is not at $version"; exit 1; }
          grep -qxF "appVersion: $version" deploy/helm/millrace/Chart.yaml || { echo "the chart is not at $version"; exit 1; }

      - name: List the parts of make test-all
        id: list
        run: |
          commands=$(python3 -B .github/test_jobs.py)
          echo "commands=$commands" >>"$GITHUB_OUTPUT"

  test:
    needs: plan
    runs-on: ubuntu-24.04
    # The most that a hosted runner allows.
    timeout-minutes: 360
    strategy:
      fail-fast: false
      matrix:
        command: ${{ fromJSON(needs.plan.outputs.commands) }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false
          # The tests build earlier releases from the history.
          fetch-depth: 0

      - name: Free disk for models and tools
        run: |
          sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/ghc /opt/hostedtoolcache
          docker image prune --all --force

      # Ubuntu denies user namespaces to unconfined programs, and a container cannot load the modules that kube-proxy needs.
      - name: Prepare the kernel for test clusters
        run: |
          sudo sysctl kernel.apparmor_restrict_unprivileged_userns=0
          sudo modprobe --all overlay veth bridge nf_conntrack nf_nat nf_tables

      - uses: mamba-org/setup-micromamba@v2
        with:
          micromamba-binary-path: ${{ runner.temp }}/bin/micromamba
          init-shell: none

      # The heavy suites install Debian's packages, and make network namespaces and a private Kubernetes. Its overlay mounts
      # need a /tmp that is not an overlay itself.
      - name: Test
        env:
          COMMAND: ${{ matrix.command }}
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          docker run --rm --init --privileged --cgroupns private --volume /tmp --volume "$PWD:/src" --workdir /src \
            --env MAKEFLAGS="PROFILE=release SLICE=all" \
            --volume "$RUNNER_TEMP/bin/micromamba:/usr/local/bin/micromamba" "docker.io/library/rust:$rust-bookworm" \
            .github/in-container "$COMMAND"

  packages:
    needs: [audit, test]
    strategy:
      matrix:
        runner: [ubuntu-24.04, ubuntu-24.04-arm]
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 180
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Free disk for the CUDA libraries
        run: |
          sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/ghc /opt/hostedtoolcache
          docker image prune --all --force

      # The programs need a glibc as new as the builder's. This image has the one that torch's wheel needs.
      - name: Build the wheels and the archive
        run: |
          rust=$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)
          rustup toolchain install "$rust" --profile minimal
          docker run --rm --volume "$PWD:/src" --workdir /src \
            --volume "$(rustc "+$rust" --print sysroot):/opt/rust:ro" quay.io/pypa/manylinux_2_28_"$(uname -m)" bash -euc '
              export PATH=/opt/rust/bin:/opt/python/cp311-cp311/bin:$PATH
              git config --global --add safe.directory "*"
              make wheel wheel-cuda dist'
          sudo chown -R "$(id -u)" dist

      # The tests above run on x86-64, so this is where ARM's programs first run on their own processor.
      - name: Run the demo from the archive
        run: make demo BIN=dist/millrace/bin

      - uses: actions/upload-artifact@v4
        with:
          name: packages-${{ runner.arch }}
          path: |
            dist/*.whl
            dist/*.tar.gz

  release:
    needs: packages
    runs-on: ubuntu-24.04
    timeout-minutes: 180
    permissions:
      contents: write
      packages: write
    env:
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Free disk for the CUDA image
        run: |
          sudo rm -rf /usr/local/lib/android /usr/local/.ghcup /usr/share/dotnet /usr/share/swift /opt/ghc /opt/hostedtoolcache
          docker image prune --all --force

      - uses: actions/download-artifact@v4
        with:
          pattern: packages-*
          merge-multiple: true
          path: dist

      # Images are built for x86-64 alone.
      - name: Unpack the archive for the images
        run: |
          mkdir dist/millrace
          tar --extract --file dist/millrace-*-x86_64-linux.tar.gz --directory dist/millrace --strip-components 1

      # --old-file keeps that archive.
      - name: Build and push the images
        run: |
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          make --old-file=dist images IMAGES='control node-cpu node-cuda' REPOSITORY="ghcr.io/${GITHUB_REPOSITORY,,}" PUSH=1

      - name: Package the chart with those images as its default
        run: |
          sed -i "s|^  repository: \"\"$|  repository: $REGISTRY|" deploy/helm/millrace/values.yaml
          helm package deploy/helm/millrace --destination dist

      - name: Draft the release
        working-directory: dist
        run: |
          sha256sum -- *.whl *.tar.gz *.tgz >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes -- *.whl *.tar.gz *.tgz SHA256SUMS
