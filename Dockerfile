# Builds the kvcluster images. Both targets share one build stage.
#
#   docker build --target operator -t kvcluster/operator:0.4.0 .
#   docker build --target node     -t kvcluster/node:0.4.0 .
#
# If no image registry is available, e2e/kind/images builds the binaries on the host and passes them
# as a named build context that overrides the `build` stage. It also uses a locally built base
# image.
#
# The C library of BASE_IMAGE must be at least as new as that of BUILD_IMAGE.
ARG BUILD_IMAGE=rust:1.100-slim-trixie
ARG BASE_IMAGE=gcr.io/distroless/cc-debian13

FROM ${BUILD_IMAGE} AS build
# dist: optimises the node and proxy with scripts/release/pgo. release: a plain, quicker build.
ARG KV_PROFILE=dist
RUN if [ "$KV_PROFILE" = dist ] && ! command -v python3; then \
      apt-get update && apt-get install -y --no-install-recommends python3; \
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
