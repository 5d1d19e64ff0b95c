"""redis-py. With NAME=control, the client behind the balancer has the library's defaults."""

import itertools
import os
import threading
import time

# guide: begin
import redis
from redis.backoff import NoBackoff
from redis.retry import Retry

options = dict(
    password="a-long-password",
    socket_connect_timeout=1,
    socket_timeout=3,
    retry=Retry(NoBackoff(), 0),  # never send a command twice
)
# guide: end

NAME, TOPOLOGY = os.environ["NAME"], os.environ["TOPOLOGY"]
if NAME == "control":
    options = dict(password=options["password"])

if TOPOLOGY == "balancer":
    # guide: begin
    client = redis.Redis("balancer", 6379, **options)
    # guide: end
elif TOPOLOGY == "sentinel":
    # guide: begin
    nodes = [("db-1", 26379), ("db-2", 26379), ("db-3", 26379)]
    client = redis.Sentinel(nodes, **options).master_for("mymaster")
    # guide: end
else:
    # guide: begin
    nodes = [redis.cluster.ClusterNode(host, 7000) for host in ("db-1", "db-2", "db-3")]
    client = redis.RedisCluster(startup_nodes=nodes, **options)
    # guide: end


def write(key):
    for number in itertools.count():
        try:
            client.rpush(key, number)
            line = f"ok {key} {number}\n"
        except (redis.RedisError, redis.exceptions.RedisClusterException) as error:
            line = f"err {key} {number} {type(error).__name__}: {error}\n"
        os.write(1, line.encode())
        time.sleep(0.05)


for key in os.environ["KEYS"].split():
    threading.Thread(target=write, args=[key]).start()
