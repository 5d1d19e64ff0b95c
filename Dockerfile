# Usage: docker build -t aikv . && docker run -p 127.0.0.1:6379:6379 -v aikv:/data aikv
FROM rust:1.95-bookworm AS build
WORKDIR /src
COPY . .
RUN cargo build --release --locked

FROM debian:bookworm-slim
RUN useradd --system --home-dir /data aikv && mkdir /data && chown aikv:aikv /data
COPY --from=build /src/target/release/aikv /usr/local/bin/aikv
USER aikv
WORKDIR /data
VOLUME /data
EXPOSE 6379 9121
# Protected mode is off so that other containers can connect. Set a password before you publish the port to
# other machines: docker run ... aikv --requirepass SECRET
ENTRYPOINT ["aikv", "--engine", "aidb", "--data-dir", "/data"]
CMD ["--protected-mode", "no"]
STOPSIGNAL SIGTERM
