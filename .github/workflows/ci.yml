name: CI

on:
  # For a tag, the release workflow calls this one. A second run would cancel that call.
  push:
    branches: ["**"]
  pull_request:
  workflow_call:

permissions:
  contents: read

concurrency:
  group: ci-${{ github.ref }}
  cancel-in-progress: true

env:
  # Pinned, so that a new lint cannot fail an unrelated change. The daily job lints with stable.
  RUST_VERSION: "1.95"

jobs:
  check:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - run: rustup default "$RUST_VERSION"
      # The disk tests mount and freeze file systems.
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/run

  minimum-rust:
    runs-on: ubuntu-24.04
    timeout-minutes: 20
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: rustup default 1.93
      - run: cargo check --locked --workspace --all-targets
      - run: cargo check --locked --workspace --test e2e --test chaos

  # These two jobs unset CI, because some tools and kernel features are missing there. The end of
  # the output lists the skipped tests. The job `check` runs them all.
  linux-arm64:
    runs-on: ubuntu-24.04-arm
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: rustup default "$RUST_VERSION"
      - run: .ci/install-tools system age bsdutils e2fsprogs etcd-client iproute2 jq nginx redis-server redis-tools zsh
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" CI= cargo test --locked --no-fail-fast
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" CI= scripts/test e2e

  macos:
    runs-on: macos-15
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: rustup default "$RUST_VERSION"
      # Some tests simulate machines with loopback addresses, and macOS has only 127.0.0.1.
      - run: for address in 127.0.0.{2..9} 127.0.{1,2}.{1..9}; do sudo ifconfig lo0 alias "$address" up; done
      - run: CI='' cargo test --locked --no-fail-fast
      - run: CI='' scripts/test e2e
      - run: CI='' scripts/test e2e zsh
