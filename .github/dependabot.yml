version: 2
updates:
  - package-ecosystem: cargo
    directories: [/, /fuzz, /tests/models]
    schedule:
      interval: weekly
    groups:
      compatible:
        update-types: [minor, patch]
    ignore:
      # Its encoding is part of the on-disk format.
      - dependency-name: bincode
      # Pinned to keep the tests' build short.
      - dependency-name: idna_adapter
      # Must match the version that raft uses.
      - dependency-name: protobuf
  - package-ecosystem: github-actions
    directory: /
    schedule:
      interval: monthly
