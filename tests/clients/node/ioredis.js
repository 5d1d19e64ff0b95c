import { run } from "./loops.js";

// guide: begin
import Redis from "ioredis";

const common = { password: "a-long-password", connectTimeout: 1000, socketTimeout: 3000 };
const options = { ...common, autoResendUnfulfilledCommands: false, retryStrategy: () => 200 };
// guide: end

function connect() {
  if (process.env.TOPOLOGY === "balancer") {
    // guide: begin
    const client = new Redis({ ...options, host: "balancer", port: 6379 });
    // guide: end
    return client;
  }
  if (process.env.TOPOLOGY === "sentinel") {
    // guide: begin
    const sentinels = ["db-1", "db-2", "db-3"].map(host => ({ host, port: 26379 }));
    const client = new Redis({ ...options, sentinels, name: "mymaster", sentinelCommandTimeout: 1000 });
    // guide: end
    return client;
  }
  // guide: begin
  const nodes = ["db-1", "db-2", "db-3"].map(host => ({ host, port: 7000 }));
  const client = new Redis.Cluster(nodes, { redisOptions: common, retryDelayOnFailover: 0 });
  // guide: end
  return client;
}

const client = connect();
run((key, number) => client.rpush(key, number));
