name: CI

on: [push, pull_request]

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

  macos:
    runs-on: macos-15
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: rustup default "$RUST_VERSION"
      - run: cargo build --locked
      - run: target/debug/raftkv --version
