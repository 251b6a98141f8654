# Builds the artifacts of a tag, attests their provenance, and attaches them to a draft release.
# The tagged commit must first pass CI and the advisory check. See CONTRIBUTING.md.
name: Release

on:
  push:
    tags: ["v*"]

permissions:
  contents: read

jobs:
  ci:
    uses: ./.github/workflows/ci.yml

  advisories:
    uses: ./.github/workflows/advisories.yml

  build:
    needs: [ci, advisories]
    strategy:
      matrix:
        include:
          - {runner: ubuntu-24.04, artifacts: tarball deb image sbom chart clients}
          - {runner: ubuntu-24.04-arm, artifacts: tarball deb image sbom}
          - {runner: macos-15, artifacts: tarball sbom}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - run: rustup default 1.95
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/release --tag "$GITHUB_REF_NAME" ${{ matrix.artifacts }}
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: build-${{ matrix.runner }}
          path: target/release-artifacts
          if-no-files-found: error

  # Merges the two images into one, and writes one SHA256SUMS for the files of all platforms.
  merge:
    needs: build
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      actions: read
      contents: read
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          persist-credentials: false
      - run: gh run download "$GITHUB_RUN_ID" --pattern 'build-*' --dir target/builds
        env:
          GH_TOKEN: ${{ github.token }}
      - run: scripts/release --tag "$GITHUB_REF_NAME" --merge target/builds/*
      - uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: release
          path: target/release-artifacts
          if-no-files-found: error

  # A separate job, so that build scripts and build tools can neither sign nor publish.
  release:
    needs: merge
    runs-on: ubuntu-24.04
    timeout-minutes: 10
    permissions:
      actions: read
      attestations: write
      contents: write
      id-token: write
    env:
      GH_REPO: ${{ github.repository }}
      GH_TOKEN: ${{ github.token }}
    steps:
      - run: gh run download "$GITHUB_RUN_ID" --name release --dir artifacts
      - uses: actions/attest-build-provenance@977bb373ede98d70efdf65b84cb5f73e068dcc2a # v3.0.0
        with:
          subject-path: artifacts/*
      - run: gh release create "$GITHUB_REF_NAME" --draft --verify-tag --notes "See CHANGELOG.md." artifacts/*
