# Usage: docker build -t aikv . && docker run -p 127.0.0.1:6379:6379 -v aikv:/data aikv
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release -p aikv --locked \
    && objcopy --only-keep-debug target/release/aikv aikv.symbols && gzip aikv.symbols && strip target/release/aikv

FROM debian:bookworm-slim
# curl runs the health check, and redis-tools provides redis-cli for `docker exec`.
RUN apt-get update && apt-get install -y --no-install-recommends curl redis-tools && rm -rf /var/lib/apt/lists/*
RUN useradd --system --home-dir /data aikv && mkdir /data && chown aikv:aikv /data
COPY --from=build /src/target/release/aikv /usr/local/bin/aikv
COPY --from=build /src/aikv.symbols.gz /usr/local/share/
USER aikv
WORKDIR /data
VOLUME /data
EXPOSE 6379 8379
# These are defaults: a configuration file, AIKV_* variables and arguments all override them.
# Protected mode is off so that other containers can connect. Set a password before you publish the port to
# other machines: docker run -e AIKV_REQUIREPASS=SECRET ...
ENV AIKV_DEFAULT_ENGINE=aidb \
    AIKV_DEFAULT_DATA_DIR=/data \
    AIKV_DEFAULT_PROTECTED_MODE=no \
    AIKV_DEFAULT_METRICS_HOST=0.0.0.0 \
    AIKV_DEFAULT_METRICS_PORT=8379
# Loading a large dataset can take minutes. AIKV_METRICS_PORT is skipped if it is the address of a service.
HEALTHCHECK --interval=10s --timeout=5s --start-period=10m \
    CMD port=${AIKV_METRICS_PORT##*://*}; \
    curl -fsS --noproxy '*' "http://127.0.0.1:${port:-$AIKV_DEFAULT_METRICS_PORT}/health" || exit 1
ENTRYPOINT ["aikv"]
STOPSIGNAL SIGTERM
