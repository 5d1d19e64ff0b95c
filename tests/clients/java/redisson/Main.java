package app;

import java.util.List;
import org.redisson.api.RScript;
import org.redisson.api.RedissonClient;
import org.redisson.client.codec.StringCodec;
// guide: begin
import java.time.Duration;
import org.redisson.Redisson;
import org.redisson.config.*;
// guide: end

/** With NAME=redisson-scripts, each write is a script, as for most of Redisson's objects. */
public class Main {
    static BaseConfig<?> addServers(Config config) {
        if (Loops.TOPOLOGY.equals("balancer")) {
            // guide: begin
            var servers = config.useSingleServer().setAddress("redis://balancer:6379");
            // guide: end
            return servers;
        }
        if (Loops.TOPOLOGY.equals("sentinel")) {
            // guide: begin
            var servers = config.useSentinelServers().setMasterName("mymaster").setReadMode(ReadMode.MASTER)
                .addSentinelAddress("redis://db-1:26379", "redis://db-2:26379", "redis://db-3:26379");
            // guide: end
            return servers;
        }
        // guide: begin
        var servers = config.useClusterServers().setReadMode(ReadMode.MASTER).setScanInterval(1000)
            .setShardedSubscriptionMode(ShardedSubscriptionMode.OFF)
            .addNodeAddress("redis://db-1:7000", "redis://db-2:7000", "redis://db-3:7000");
        // guide: end
        return servers;
    }

    static RedissonClient connect() {
        // guide: begin
        var config = new Config().setPassword("a-long-password");
        // guide: end
        var servers = addServers(config);
        // guide: begin
        servers.setConnectTimeout(1000);
        servers.setPingConnectionInterval(2000);
        servers.setReconnectionDelay(new EqualJitterDelay(Duration.ofMillis(100), Duration.ofSeconds(1)));
        var client = Redisson.create(config);
        // guide: end
        return client;
    }

    public static void main(String[] args) {
        var client = connect();
        if (System.getenv("NAME").equals("redisson-scripts")) {
            var script = "return redis.call('RPUSH', KEYS[1], ARGV[1])";
            Loops.run((key, number) -> client.getScript(StringCodec.INSTANCE)
                .eval(key, RScript.Mode.READ_WRITE, script, RScript.ReturnType.LONG, List.of(key), number));
        } else {
            Loops.run((key, number) -> client.getList(key, StringCodec.INSTANCE).add(number));
        }
    }
}
