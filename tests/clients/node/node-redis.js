import { run } from "./loops.js";

// guide: begin
import * as redis from "redis";

const socket = { connectTimeout: 1000, socketTimeout: 3000, reconnectStrategy: () => 200 };
const options = { password: "a-long-password", pingInterval: 1000, socket };
const commandOptions = { timeout: 3000, rejectInFlight: true };
// guide: end

if (process.env.TOPOLOGY === "balancer") {
  // guide: begin
  const client = redis.createClient({ ...options, commandOptions, url: "redis://balancer:6379" });
  await client.on("error", console.error).connect();
  // guide: end
  run((key, number) => client.rPush(key, number));
} else if (process.env.TOPOLOGY === "sentinel") {
  // guide: begin
  const client = redis.createSentinel({
    name: "mymaster",
    sentinelRootNodes: ["db-1", "db-2", "db-3"].map(host => ({ host, port: 26379 })),
    sentinelClientOptions: { pingInterval: 500, socket: { connectTimeout: 1000, socketTimeout: 1500 } },
    nodeClientOptions: options,
    maxCommandRediscovers: 0, // never send a command twice
  });
  await client.on("error", console.error).connect();
  // guide: end
  run((key, number) => client.rPush(key, number));
} else {
  // guide: begin
  async function connect() {
    for (;;) {
      const fresh = redis.createCluster({
        rootNodes: ["db-1", "db-2", "db-3"].map(host => ({ socket: { host, port: 7000 } })),
        defaults: options,
        commandOptions,
        topologyRefreshOnReconnectionAttemptStrategy: 500,
      }).on("error", console.error);
      const limit = new Promise(resolve => setTimeout(resolve, 5000));
      if (await Promise.race([fresh.connect().catch(() => limit), limit])) return fresh;
      fresh.destroy();
    }
  }

  let client = await connect(), replaced;
  function send(request) {
    const used = client;
    return request(used).catch(error => {
      const isLost = error instanceof redis.TimeoutReadError || error.message.startsWith("CLUSTERDOWN");
      if (isLost && used === client && used !== replaced) {
        replaced = used;
        connect().then(fresh => { client = fresh; used.destroy(); });
      }
      throw error;
    });
  }
  // guide: end
  run((key, number) => send(client => client.rPush(key, number)));
}
