# The images of kvcluster: one build stage, two targets.
#
#   docker build --target operator -t kvcluster/operator:0.2.0 .
#   docker build --target node     -t kvcluster/node:0.2.0 .
#
# Without an image registry e2e/kind/images builds the programs on the host and gives them in place of the stage
# `build` (a named build context overrides the stage of its name), upon a base image of its own making.
ARG BUILD_IMAGE=rust:1.95-slim-bookworm
ARG BASE_IMAGE=gcr.io/distroless/cc-debian12

FROM ${BUILD_IMAGE} AS build
# dist: node and proxy are optimised by scripts/release/pgo. release: a plain build, which is sooner done.
ARG KV_PROFILE=dist
RUN if [ "$KV_PROFILE" = dist ]; then \
      apt-get update && apt-get install -y --no-install-recommends python3 && rustup component add llvm-tools; \
    fi
WORKDIR /src
COPY . .
ARG KV_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target,sharing=locked \
    case "$KV_PROFILE" in \
      dist) scripts/release/pgo ;; \
      release) cargo build --release --locked -p kv-node -p kv-operator -p kv-proxy -p kv-backup --bins ;; \
      *) echo "KV_PROFILE is '$KV_PROFILE': choose dist or release" >&2; false ;; \
    esac \
    && cd "target/$KV_PROFILE" && install -D --strip --target-directory=/out kv-node kv-operator kv-proxy kv-backup

FROM ${BASE_IMAGE} AS base
ARG KV_COMMIT
ARG KV_VERSION
LABEL org.opencontainers.image.version=${KV_VERSION} \
      org.opencontainers.image.revision=${KV_COMMIT} \
      org.opencontainers.image.licenses=Apache-2.0

FROM base AS operator
LABEL org.opencontainers.image.title="kvcluster operator"
COPY --from=build /out/kv-operator /kv-operator
USER 65532:65532
ENTRYPOINT ["/kv-operator"]
CMD ["run"]

FROM base AS node
LABEL org.opencontainers.image.title="kvcluster node, proxy and backup"
COPY --from=build /out/kv-node /kv-node
COPY --from=build /out/kv-proxy /kv-proxy
COPY --from=build /out/kv-backup /kv-backup
USER 65532:65532
WORKDIR /data
EXPOSE 6379 9121
ENTRYPOINT ["/kv-node"]
