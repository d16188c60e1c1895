# The image of the end-to-end tests' client, kv-e2e: it runs as a pod, since the pod network cannot be reached from
# outside. With it comes a redis-server, for a KvCluster to take over from. Built like the other images (../Dockerfile), by
# e2e/kind/images.
ARG BUILD_IMAGE=rust:1.95-slim-bookworm
ARG BASE_IMAGE=gcr.io/distroless/cc-debian12

FROM ${BUILD_IMAGE} AS build
WORKDIR /src
COPY . .
ARG KV_COMMIT
RUN --mount=type=cache,target=/usr/local/cargo/registry --mount=type=cache,target=/src/target \
    cargo build --release --locked -p kv-e2e --bins \
    && install -D --strip --target-directory=/out target/release/kv-e2e
RUN apt-get update && apt-get install -y --no-install-recommends redis-server && scripts/release/bundle redis-server /out/redis

FROM ${BASE_IMAGE}
COPY --from=build /out/kv-e2e /kv-e2e
COPY --from=build /out/redis /redis
USER 65532:65532
ENTRYPOINT ["/kv-e2e"]
