# Three AiKv nodes that clients use like one standalone server. Run these commands in this directory:
#
#   make -C ../.. image
#   ./create-secrets
#   docker compose -f high-availability.yaml up -d
#   REDISCLI_AUTH=$(cat secrets/password) redis-cli -p 6381 PING
#
# Other containers connect to aikv:6379, a name that resolves to all running nodes. The host connects to any of
# the ports 6381 to 6383, and finds the dashboards on 8381 to 8383. Reads can also go to aikv:6390, or to the
# host's ports 6391 to 6393. See docs/guides/containers.md.

x-node: &node
  image: ${IMAGE:-aikv}
  command: aikv
  restart: unless-stopped
  # A leader hands over its role before it exits.
  stop_grace_period: 1m
  environment:
    AIKV_PORT: "7000"
    AIKV_SERVICE_PORT: "6379"
    AIKV_READER_PORT: "6390"
    # For Sentinel clients in this network. The port has no password, and is not published.
    AIKV_SENTINEL_PORT: "26379"
    AIKV_CLUSTER_PORT: "17000"
    AIKV_CLUSTER_MODE: ha
    AIKV_CLUSTER_INITIAL_NODES: "3"
    AIKV_CLUSTER_SEEDS: aikv-1:7000 aikv-2:7000 aikv-3:7000
    AIKV_CLUSTER_SECRET_FILE: /run/secrets/cluster-secret
    # Disk space for undoing mistakes, such as HISTORY_MAX_SIZE=10gb in .env. See docs/guides/undo.md.
    AIKV_HISTORY_MAX_SIZE: ${HISTORY_MAX_SIZE:-1gb}
    AIKV_REQUIREPASS_FILE: /run/secrets/password
    AIKV_SECOND_PASSWORD_FILE: /run/secrets/second-password
    AIKV_METRICS_PASSWORD_FILE: /run/secrets/metrics-password
    # For commands such as `aikv status` in this container.
    REDISCLI_AUTH_FILE: /run/secrets/password
  secrets: [cluster-secret, password, second-password, metrics-password]
  networks:
    default:
      aliases: [aikv]

# A node that has lost its volume replaces the member that had the same host name.
services:
  aikv-1:
    <<: *node
    hostname: aikv-1
    ports:
      - "${PUBLISH_ON:-127.0.0.1}:6381:6379"
      - "${PUBLISH_ON:-127.0.0.1}:6391:6390"
      - "${PUBLISH_ON:-127.0.0.1}:8381:8379"
    volumes: ["data-1:/data"]
  aikv-2:
    <<: *node
    hostname: aikv-2
    ports:
      - "${PUBLISH_ON:-127.0.0.1}:6382:6379"
      - "${PUBLISH_ON:-127.0.0.1}:6392:6390"
      - "${PUBLISH_ON:-127.0.0.1}:8382:8379"
    volumes: ["data-2:/data"]
  aikv-3:
    <<: *node
    hostname: aikv-3
    ports:
      - "${PUBLISH_ON:-127.0.0.1}:6383:6379"
      - "${PUBLISH_ON:-127.0.0.1}:6393:6390"
      - "${PUBLISH_ON:-127.0.0.1}:8383:8379"
    volumes: ["data-3:/data"]

  # Brings back deleted keys: docker compose run --rm undo [OPTIONS]
  undo:
    profiles: [undo]
    image: ${IMAGE:-aikv}
    user: "999:999"
    entrypoint: [aikv, undo, "aikv:6379", --data-dir, /data]
    environment:
      REDISCLI_AUTH_FILE: /run/secrets/password
    secrets: [password]
    volumes: ["data-${UNDO_NODE:-1}:/data:ro", "undo:/var/tmp"]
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
  cluster-secret:
    file: secrets/cluster-secret
  password:
    file: secrets/password
  # Differs from the password only during a rotation. See docs/guides/containers.md.
  second-password:
    file: ${SECOND_PASSWORD_FILE:-secrets/password}
  metrics-password:
    file: secrets/metrics-password

volumes:
  data-1:
  data-2:
  data-3:
  undo:
