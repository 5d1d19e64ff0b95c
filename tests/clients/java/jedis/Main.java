package app;

// guide: begin
import java.time.Duration;
import java.util.Set;
import redis.clients.jedis.*;
// guide: end

public class Main {
    static UnifiedJedis connect() {
        // guide: begin
        var config = DefaultJedisClientConfig.builder().password("a-long-password")
            .connectionTimeoutMillis(1000).socketTimeoutMillis(3000).build();
        // guide: end
        if (Loops.TOPOLOGY.equals("balancer")) {
            // guide: begin
            var client = RedisClient.builder().hostAndPort("balancer", 6379).clientConfig(config).build();
            // guide: end
            return client;
        }
        if (Loops.TOPOLOGY.equals("sentinel")) {
            // guide: begin
            var nodes = Set.of(
                new HostAndPort("db-1", 26379), new HostAndPort("db-2", 26379), new HostAndPort("db-3", 26379));
            var client = RedisSentinelClient.builder().sentinels(nodes).masterName("mymaster")
                .clientConfig(config).build();
            // guide: end
            return client;
        }
        // guide: begin
        var nodes = Set.of(
            new HostAndPort("db-1", 7000), new HostAndPort("db-2", 7000), new HostAndPort("db-3", 7000));
        var client = RedisClusterClient.builder().nodes(nodes).maxAttempts(1)
            .topologyRefreshPeriod(Duration.ofSeconds(2)).clientConfig(config).build();
        // guide: end
        return client;
    }

    public static void main(String[] args) {
        Loops.run(connect()::rpush);
    }
}
