# Usage, with a password in the variable AIKV_REQUIREPASS:
#   docker build -t aikv . && docker run -p 127.0.0.1:6379:6379 -v aikv:/data -e AIKV_REQUIREPASS aikv aikv
# See docs/guides/containers.md. This file works with BuildKit and with the classic builder.
ARG DEBIAN_IMAGE=debian:bookworm-slim
ARG RUST_IMAGE=rust:1.95-bookworm

# Everything except the server. scripts/build-image can add a prebuilt binary to this stage.
FROM $DEBIAN_IMAGE AS runtime
# The official Redis and Valkey images also use UID 999, so their volumes need no change of owner.
# Backups to S3 need the CA certificates, and the jobs of the Helm chart need openssl. Health checks that were
# written for the Alpine images use nc. Debian's redis-check-* programs are copies of the Redis server.
RUN for name in aikv redis valkey; do \
        groupadd -r -o -g 999 $name && useradd -r -o -u 999 -g 999 -d /data $name || exit; \
    done \
    && install -d -o 999 -g 999 -m 1777 /data \
    && apt-get update && apt-get install -y --no-install-recommends \
        ca-certificates netcat-openbsd openssl redis-tools \
    && rm -rf /var/lib/apt/lists/* /var/cache/apt /var/cache/debconf/*-old /usr/bin/redis-check-*
WORKDIR /usr/local/bin
RUN ln -s /usr/bin/redis-benchmark valkey-benchmark \
    && mkdir -p ../libexec && for name in redis valkey; do \
        ln -s aikv-server $name-server && ln -s ../bin/aikv ../libexec/$name-server \
        && ln -s aikv $name-check-aof && ln -s aikv $name-check-rdb || exit; \
    done
COPY packaging/docker/ ./
WORKDIR /data
VOLUME /data
EXPOSE 6379
# These are defaults: a configuration file, AIKV_* variables and arguments all override them.
ENV AIKV_DEFAULT_AOF_TIMESTAMP_ENABLED=yes \
    AIKV_DEFAULT_HISTORY_MAX_SIZE=1gb \
    AIKV_DEFAULT_METRICS_HOST=:: \
    AIKV_DEFAULT_METRICS_PORT=8379
# Makes the server honor REDIS_PASSWORD and its relatives, even if the entrypoint is bypassed.
ENV AIKV_IN_IMAGE=yes
# Only root can take over a bind mount that root owns. The entrypoint then switches to UID 999.
# RUN_AS=999:999 builds an image that never runs as root.
ARG RUN_AS=0:0
USER $RUN_AS
# Loading a large dataset can take minutes.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10m CMD ["aikv-health"]
ENTRYPOINT ["docker-entrypoint.sh"]
# The defaults of Redis, as in the official images. The command `aikv` has AiKv's safe defaults, protected
# mode, a history and the HTTP port.
CMD ["redis-server"]

# The manifests with empty targets, so that the dependencies stay cached when the source changes. One of them
# runs protobuf-build, which therefore keeps its code.
FROM $RUST_IMAGE AS skeleton
WORKDIR /src
COPY . .
RUN mkdir /skeleton \
    && cp -r --parents .cargo Cargo.* build.rs src/Cargo.toml src/main.rs src/lib.rs benches/*.rs benches/*/main.rs \
        crates/*/Cargo.toml crates/*/build.rs crates/*/src/lib.rs crates/*/benches /skeleton \
    && for file in $(find /skeleton -name '*.rs' ! -path '*/protobuf-build/*'); do \
        echo '#![allow(warnings)] fn main() {}' >$file; \
    done

FROM $RUST_IMAGE AS build
WORKDIR /src
COPY --from=skeleton /skeleton .
RUN cargo build --release -p aikv --locked
COPY build.rs ./
COPY crates crates
COPY src src
# Cargo compares modification times, and the real sources can be older than the empty ones.
RUN touch build.rs src/*.rs crates/*/build.rs crates/aikv-*/src/lib.rs && cargo build --release -p aikv --locked
COPY scripts/collect-licenses scripts/
COPY LICENSE /out/share/doc/aikv/
RUN scripts/collect-licenses /out/share/doc/aikv/licenses
# The commit is written into the finished binary, so that a new commit alone compiles nothing. A linked Git
# worktree or a source archive has no .git directory, and needs the argument.
ARG COMMIT
COPY . /context
RUN commit=${COMMIT:-$(cd /context && mkdir -p .git/objects && git rev-parse --verify HEAD || true)} \
    && install -D target/release/aikv /out/bin/aikv \
    && sed -i "s/aikv-commit=00000000/aikv-commit=$(printf %.8s "${commit}00000000")/" /out/bin/aikv

FROM runtime
COPY --from=build /out /usr/local
