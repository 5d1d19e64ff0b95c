# One AiKv server with an append-only file. Run these commands in this directory:
#
#   make -C ../.. image
#   ./create-secrets
#   docker compose -f standalone.yaml up -d
#   REDISCLI_AUTH=$(cat secrets/password) redis-cli PING
#
# The dashboard is at http://127.0.0.1:8379/. Its password is in secrets/metrics-password.

services:
  aikv:
    image: ${IMAGE:-aikv}
    # ACL SAVE stores further users, such as one for backups, in this file on the volume.
    command: [sh, -c, "umask 077 && touch users.acl && exec docker-entrypoint.sh aikv --aclfile users.acl"]
    restart: unless-stopped
    # The server may save a snapshot before it exits.
    stop_grace_period: 1m
    environment:
      # Disk space for undoing mistakes, such as HISTORY_MAX_SIZE=10gb in .env. See docs/guides/undo.md.
      AIKV_HISTORY_MAX_SIZE: ${HISTORY_MAX_SIZE:-1gb}
      AIKV_REQUIREPASS_FILE: /run/secrets/password
      AIKV_SECOND_PASSWORD_FILE: /run/secrets/second-password
      AIKV_METRICS_PASSWORD_FILE: /run/secrets/metrics-password
      # For commands such as `aikv status` in this container.
      REDISCLI_AUTH_FILE: /run/secrets/password
    secrets: [password, second-password, metrics-password]
    ports: ["${PUBLISH_ON:-127.0.0.1}:6379:6379", "${PUBLISH_ON:-127.0.0.1}:8379:8379"]
    volumes: ["data:/data"]

  # Brings back deleted keys: docker compose run --rm undo [OPTIONS]
  undo:
    profiles: [undo]
    image: ${IMAGE:-aikv}
    user: "999:999"
    entrypoint: [aikv, undo, "aikv:6379", --data-dir, /data]
    environment:
      REDISCLI_AUTH_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["data:/data:ro", "undo:/var/tmp"]
  # Serves the data that an undo has kept, so that a worker can drain a queue. The undo prints the command.
  recovered:
    profiles: [undo]
    image: ${IMAGE:-aikv}
    user: "999:999"
    entrypoint: [aikv]
    environment:
      AIKV_METRICS_PORT: "0"
      AIKV_REQUIREPASS_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["undo:/var/tmp"]

secrets:
  password:
    file: secrets/password
  # Differs from the password only during a rotation. See docs/guides/containers.md.
  second-password:
    file: ${SECOND_PASSWORD_FILE:-secrets/password}
  metrics-password:
    file: secrets/metrics-password

volumes:
  data:
  undo:
