# Builds the wheels, the archive, the images and the chart from a tag such as v0.3.0, and drafts a release.
# It uploads nothing to PyPI.
name: release

on:
  push:
    tags: ["v*"]

permissions:
  contents: write
  packages: write

jobs:
  release:
    # The binaries need a glibc as new as the builder's, so this is the oldest runner.
    runs-on: ubuntu-22.04
    timeout-minutes: 180
    env:
      CARGO_INCREMENTAL: "0"
      GH_TOKEN: ${{ github.token }}
    steps:
      - uses: actions/checkout@v4
        with:
          persist-credentials: false

      - name: Check the tag against the versions
        run: |
          version=${GITHUB_REF_NAME#v}
          grep -qxF "version = \"$version\"" Cargo.toml || { echo "Cargo.toml is not at $version"; exit 1; }
          grep -qxF "appVersion: $version" deploy/helm/millrace/Chart.yaml || { echo "the chart is not at $version"; exit 1; }
          echo "REGISTRY=ghcr.io/${GITHUB_REPOSITORY,,}" >>"$GITHUB_ENV"

      - name: Free disk for the CUDA image
        run: sudo rm -rf /usr/local/lib/android /usr/share/dotnet /opt/ghc

      - name: Install Rust
        run: rustup default "$(sed -n 's/^rust-version = "\(.*\)"$/\1/p' Cargo.toml)"

      - name: Test
        run: make test

      - name: Build the wheels and the archive
        run: make wheel wheel-cuda dist

      - name: Build and push the images
        run: |
          docker login ghcr.io --username "$GITHUB_ACTOR" --password-stdin <<<"$GH_TOKEN"
          make images IMAGES='control node-cpu node-cuda' REPOSITORY="$REGISTRY" PUSH=1

      - name: Package the chart with those images as its default
        run: |
          sed -i "s|^  repository: \"\"$|  repository: $REGISTRY|" deploy/helm/millrace/values.yaml
          helm package deploy/helm/millrace --destination dist

      - name: Draft the release
        working-directory: dist
        run: |
          sha256sum -- *.whl *.tar.gz *.tgz >SHA256SUMS
          gh release create "$GITHUB_REF_NAME" --draft --verify-tag --generate-notes -- *.whl *.tar.gz *.tgz SHA256SUMS
