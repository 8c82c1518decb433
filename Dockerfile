# Builds the node, operator and dynamoctl images. Each has one binary and no shell, and runs as non-root. The
# dynamo-local image runs a complete cluster in one container, for tests and evaluation:
#
#   docker run --rm -p 7700:7700 dynamo-local:dev
#
# The first four stages copy prebuilt binaries from dist/. `make images` builds the binaries, prepares a
# context with dist/ and this file, and calls docker. The tests use these images. The remaining stages build
# from source and need only Docker; the tests do not cover them:
#
#   docker build --target node-from-source -t dynamo-node:dev .
#
# Stage order matters without BuildKit (Docker 20.10): the legacy builder runs every stage above the target.

# Contains only libc, libstdc++ (for RocksDB), libgcc, CA certificates and the user 65532.
ARG BASE=gcr.io/distroless/cc-debian13:nonroot

# ---------------------------------------------------------------- from prebuilt binaries

FROM ${BASE} AS node
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="dynamo-node" \
      org.opencontainers.image.description="A storage node of Dynamo for Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY dist/doc/ /usr/share/doc/dynamo/
COPY dist/dynamo-node /usr/local/bin/dynamo-node
# The prebuilt RocksDB library, unless RocksDB is compiled into the binary.
COPY dist/lib/ /usr/lib/
USER 65532:65532
# Client, peer, admin and HTTP (probes and metrics) ports.
EXPOSE 7700 7701 7702 9700
ENTRYPOINT ["/usr/local/bin/dynamo-node"]

FROM ${BASE} AS operator
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="dynamo-operator" \
      org.opencontainers.image.description="The operator of Dynamo for Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY dist/doc/ /usr/share/doc/dynamo/
COPY dist/dynamo-operator /usr/local/bin/dynamo-operator
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/dynamo-operator"]

FROM ${BASE} AS dynamoctl
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="dynamoctl" \
      org.opencontainers.image.description="The command-line tool of Dynamo for Kubernetes" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY dist/doc/ /usr/share/doc/dynamo/
COPY dist/dynamoctl /usr/local/bin/dynamoctl
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/dynamoctl"]

FROM ${BASE} AS local
ARG VERSION=dev
ARG REVISION=unknown
LABEL org.opencontainers.image.title="dynamo-local" \
      org.opencontainers.image.description="A Dynamo for Kubernetes cluster in one container, for tests" \
      org.opencontainers.image.licenses="Apache-2.0" \
      org.opencontainers.image.version="${VERSION}" \
      org.opencontainers.image.revision="${REVISION}"
COPY dist/doc/ /usr/share/doc/dynamo/
COPY dist/dynamo-local dist/dynamo-node dist/dynamoctl /usr/local/bin/
COPY dist/lib/ /usr/lib/
USER 65532:65532
# The first node's client, admin and HTTP (web page and metrics) ports.
EXPOSE 7700 7702 7703
HEALTHCHECK --interval=2s --start-period=60s CMD ["/usr/local/bin/dynamoctl", "ring"]
# Data is stored in the user's home directory and is removed with the container.
ENTRYPOINT ["/usr/local/bin/dynamo-local", "--expose"]
CMD ["--nodes", "1"]

# ---------------------------------------------------------------- from source (needs BuildKit; untested)

# Must not be a newer Debian release than the base image, or the binaries would need a newer libc.
FROM rust:1.100.1-bookworm AS builder
RUN apt-get update \
 && apt-get install -y --no-install-recommends g++ libclang-dev \
 && rm -rf /var/lib/apt/lists/*
WORKDIR /src
COPY . .
# Release builds compile RocksDB into the binary.
ENV ROCKSDB_COMPILE=1
RUN cargo build --profile dist --features jemalloc --locked \
    -p dynamo-node -p dynamo-operator -p dynamoctl -p dynamo-local \
 && mkdir -p /dist \
 && for binary in dynamo-node dynamo-operator dynamoctl dynamo-local; do strip -o "/dist/$binary" "target/dist/$binary"; done

FROM ${BASE} AS node-from-source
COPY --from=builder /dist/dynamo-node /usr/local/bin/dynamo-node
USER 65532:65532
EXPOSE 7700 7701 7702 9700
ENTRYPOINT ["/usr/local/bin/dynamo-node"]

FROM ${BASE} AS operator-from-source
COPY --from=builder /dist/dynamo-operator /usr/local/bin/dynamo-operator
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/dynamo-operator"]

FROM ${BASE} AS dynamoctl-from-source
COPY --from=builder /dist/dynamoctl /usr/local/bin/dynamoctl
USER 65532:65532
ENTRYPOINT ["/usr/local/bin/dynamoctl"]

FROM ${BASE} AS local-from-source
COPY --from=builder /dist/dynamo-local /dist/dynamo-node /dist/dynamoctl /usr/local/bin/
USER 65532:65532
# The first node's client, admin and HTTP (web page and metrics) ports.
EXPOSE 7700 7702 7703
HEALTHCHECK --interval=2s --start-period=60s CMD ["/usr/local/bin/dynamoctl", "ring"]
# Data is stored in the user's home directory and is removed with the container.
ENTRYPOINT ["/usr/local/bin/dynamo-local", "--expose"]
CMD ["--nodes", "1"]
