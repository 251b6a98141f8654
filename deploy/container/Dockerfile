# Build the image from the root of the repository:
#
#     docker build --file deploy/container/Dockerfile --tag raftkv:VERSION .
#
# scripts/release skips the compilation: it replaces the stage `files` with `--build-context`.

FROM rust:1.95-bookworm AS build
RUN apt-get update && apt-get install --yes --no-install-recommends musl-tools
WORKDIR /source
COPY . .
RUN target=$(uname -m)-unknown-linux-musl \
    && rustup target add "$target" \
    && cargo build --release --locked --bin raftkv --bin raftkv-bench --target "$target" \
    && deploy/container/collect-files "target/$target/release/raftkv" /files

FROM scratch AS files
COPY --from=build /files /

FROM scratch
LABEL org.opencontainers.image.title="raftkv" \
    org.opencontainers.image.description="A replicated key-value server for HTTP, etcd and Redis clients" \
    org.opencontainers.image.licenses="Apache-2.0"
COPY --from=files /read-only /
COPY --from=files --chown=65532:65532 /writable /
# kubeadm needs an image that runs as root: see docs/etcd-flags.md.
ARG USER=65532:65532
USER $USER
# With this variable, a member keeps its data in the volume and listens on all interfaces, unless a
# flag, another variable or the configuration file says otherwise.
ENV RAFTKV_IMAGE_DATA_DIR=/var/lib/raftkv
VOLUME /var/lib/raftkv
EXPOSE 9121 9021
HEALTHCHECK --interval=10s --timeout=15s --start-period=60s CMD ["/raftkv", "health", "--container"]
ENTRYPOINT ["/raftkv"]
