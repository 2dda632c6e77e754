# An image with only the static binary. Run this in the root directory of the project:
#
#   docker build -f deploy/Dockerfile --build-arg QUIPU_COMMIT=$(git rev-parse --short=12 HEAD) \
#       -t quipu:0.2.0 .
#   docker run --rm -p 127.0.0.1:7401:7401 -p 127.0.0.1:7601:7601 quipu:0.2.0 serve \
#       --node-id 1 --data-dir /var/lib/quipu --seeds 1@127.0.0.1:7501 \
#       --listen 0.0.0.0:7401 --http-listen 0.0.0.0:7601 --advertise localhost:7401 --tls-mode off
#
# This node has no TLS, so its ports are open on your machine only. compose.yaml has a cluster with
# TLS.
#
# Podman takes the same commands. It needs `--format docker` to keep the health check.
#
# The debug symbols of the binary, for gdb and perf, are a stage of their own:
#
#   docker build -f deploy/Dockerfile --target symbols --output . .
#
# Tested with Podman 4.3, but with a binary that was not built on Alpine.

FROM rust:1.100-alpine AS build
# zstd and mimalloc need a C compiler. With musl the binary is static.
RUN apk add --no-cache gcc musl-dev
WORKDIR /src
COPY . .
# For `quipu --version`.
ARG QUIPU_COMMIT
# The build fails if the binary is not static.
RUN CARGO_PROFILE_RELEASE_DEBUG=line-tables-only cargo build --release --locked --bin quipu \
    && ! ldd target/release/quipu 2>/dev/null | grep -q '=>' \
    && mkdir -p /root-fs/tmp /root-fs/var/lib/quipu /root-fs/etc/quipu/tls \
    && install -D -m 644 /etc/ssl/certs/ca-certificates.crt \
        /root-fs/etc/ssl/certs/ca-certificates.crt \
    && objcopy --only-keep-debug target/release/quipu /quipu.debug \
    && objcopy --strip-all --add-gnu-debuglink=/quipu.debug target/release/quipu /root-fs/quipu

FROM scratch AS symbols
COPY --from=build /quipu.debug /

FROM scratch
COPY --from=build --chown=65532:65532 /root-fs/ /
USER 65532:65532
VOLUME /var/lib/quipu
EXPOSE 7401 7501 7601
# After SIGTERM the node transfers its leaderships, for at most drain_timeout.
STOPSIGNAL SIGTERM
# The node answers requests. If `listen` has another port, set QUIPU_SERVER to 127.0.0.1:PORT. With
# TLS, set QUIPU_CA and QUIPU_TOKEN.
HEALTHCHECK --interval=10s --timeout=5s --start-period=5m CMD ["/quipu", "node", "list"]
ENTRYPOINT ["/quipu"]
CMD ["serve"]
