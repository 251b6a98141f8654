# Checks that are too slow for every push, or that can start to fail without a change.
name: Daily

on:
  schedule:
    - cron: "17 3 * * *"
  workflow_dispatch:

permissions:
  contents: read

env:
  # New for each run, but the same when a failed job is rerun.
  SEED: ${{ github.run_id }}

jobs:
  simulation:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: scripts/test simulation --minutes 30 --first "${SEED}000000"
      - run: scripts/test simulation --integrity --minutes 5 --first "${SEED}000000"
      - run: scripts/test simulation --backups --minutes 5 --seconds 90 --first "${SEED}000000"

  property-tests:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: |
          export PROPTEST_RNG_SEED="$SEED"
          cargo test --locked --lib --test node --test simulation
          scripts/steps/long-tests

  # The tests that `scripts/test e2e --short` leaves out.
  end-to-end:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" .ci/install-tools
      - run: |
          . .ci/env.sh
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test e2e memory zsh

  # Neither of these runs the server's code, and each compiles dependencies of its own.
  models-and-generated-code:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: scripts/test models
      - run: cargo test --locked --package raftkv-etcd-proto-generate

  chaos:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: sudo apt-get update && sudo apt-get install --yes nftables
      - run: .ci/install-tools python redis==8.2.1
      - run: |
          . .ci/env.sh
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test chaos --all --minutes 10 --seed "$SEED"
      - if: failure()
        run: sudo chown -R "$USER" target/chaos
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: chaos
          path: target/chaos

  file-systems:
    strategy:
      fail-fast: false
      matrix:
        file-system: [ext4, xfs, btrfs]
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    env:
      TEST_FILE_SYSTEM: ${{ matrix.file-system }}
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: .ci/install-tools system btrfs-progs xfsprogs
      - run: .ci/install-tools python redis==8.2.1
      - run: |
          . .ci/env.sh
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test e2e disk::full::
          sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test chaos --only disk-full,power-cut,kill \
            --file-system "$TEST_FILE_SYSTEM" --minutes 5 --seed "$SEED"
      - if: failure()
        run: sudo chown -R "$USER" target
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: chaos-${{ matrix.file-system }}
          path: target/chaos

  overload:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: cargo build --locked --release
      # Root may create cgroups.
      - run: sudo scripts/test overload --binary target/release/raftkv --minutes 30 --seconds 15 --first "${SEED}000"
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: overload
          path: target/overload

  fuzz:
    runs-on: ubuntu-24.04
    timeout-minutes: 90
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: scripts/test fuzz --seconds 180
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: fuzz
          path: target/fuzz-logs

  compatibility:
    runs-on: ubuntu-24.04
    timeout-minutes: 120
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - uses: actions/setup-go@4a3601121dd01d1626a1e23e37211e3254c1c06c # v6.4.0
        with:
          go-version-file: tests/compatibility/robustness/go.mod
          cache-dependency-path: tests/compatibility/*/go.sum
      # This includes Kubernetes' storage tests and etcd's robustness validator.
      - run: scripts/compatibility
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: compatibility
          path: |
            target/compatibility/*/*.log
            target/compatibility/robustness/*.json

  upgrade:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
        with:
          fetch-depth: 0
      - run: .ci/install-tools python redis==8.2.1
      - run: |
          . .ci/env.sh
          scripts/upgrade
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: upgrade
          path: target/chaos

  redis:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - uses: actions/setup-go@4a3601121dd01d1626a1e23e37211e3254c1c06c # v6.4.0
        with:
          go-version-file: tests/compatibility/redis/jobs/go/go.mod
          cache-dependency-path: tests/compatibility/redis/**/go.sum
      - run: tests/compatibility/redis/libraries
      - if: ${{ !cancelled() }}
        run: tests/compatibility/redis/failover
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: redis
          path: |
            target/libraries/*.log
            target/failover/**/*.log

  portability:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      # The compiler of ci.yml, so that a new lint cannot fail the macOS check.
      - run: rustup default 1.95
      - run: scripts/test portability
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: portability
          path: target/portability/**/*.log

  packaging:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      # The compiler of the release workflow.
      - run: rustup default 1.95
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/test packaging
      - if: failure()
        uses: actions/upload-artifact@b7c566a772e6b6bfb58ed0dc250532a479d7789f # v6.0.0
        with:
          name: packaging
          path: target/packaging/*/*.log

  # Without this job, only a release would build the artifacts of these platforms.
  artifacts:
    strategy:
      fail-fast: false
      matrix:
        include:
          - {runner: ubuntu-24.04-arm, artifacts: tarball deb image sbom}
          - {runner: macos-15, artifacts: tarball sbom}
    runs-on: ${{ matrix.runner }}
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - uses: mamba-org/setup-micromamba@f457c30a868e4760d3a6fcea5f25dc655b8edf39 # v3
      - run: rustup default 1.95
      - run: sudo --preserve-env env "PATH=$PATH" "HOME=$HOME" scripts/release ${{ matrix.artifacts }}

  # scripts/test packaging uses podman and a prebuilt binary. This job also compiles in the
  # Dockerfile.
  docker:
    runs-on: ubuntu-24.04
    timeout-minutes: 45
    defaults:
      run:
        working-directory: deploy/container
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: |
          image=$(sed -n 's/^ *image: //p' compose.yaml)
          docker build --file Dockerfile --tag "$image" ../..
          echo "RAFTKV_SECRET=$(docker run --rm "$image" secret new)" >raftkv.env
          docker volume create raftkv-backups
          docker compose up --wait
          docker exec raftkv-kv1 /raftkv put greeting hello
          test "$(docker exec raftkv-kv3 /raftkv get greeting)" = hello

  mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: scripts/test mutants

  random-mutants:
    runs-on: ubuntu-24.04
    timeout-minutes: 240
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      # The share leaves room for chance, and for mutants that do not change the behavior. Without
      # CI, the tests of third-party clients are skipped.
      - run: CI='' scripts/test mutants --sample 40 --shuffle "$SEED" --percent 75

  instructions:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: sudo apt-get update && sudo apt-get install --yes valgrind
      # The compiler that benches/instructions/instructions.txt was recorded with.
      - run: rustup default 1.95
      - run: scripts/test instructions

  advisories:
    uses: ./.github/workflows/advisories.yml

  package:
    runs-on: ubuntu-24.04
    timeout-minutes: 60
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: scripts/test crates
      - run: cargo publish --workspace --dry-run --locked

  latest-clippy:
    runs-on: ubuntu-24.04
    timeout-minutes: 30
    steps:
      - uses: actions/checkout@93cb6efe18208431cddfb8368fd83d5badbf9bfd # v5.0.1
      - run: rustup update stable
      - run: cargo clippy --locked --workspace --all-targets -- -D warnings
