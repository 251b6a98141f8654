import java.util.Set;
import redis.clients.jedis.DefaultJedisClientConfig;
import redis.clients.jedis.HostAndPort;
import redis.clients.jedis.JedisSentinelPool;
import redis.clients.jedis.exceptions.JedisException;

/** The Jedis client of tests/compatibility/redis/failover. */
public class Client {
    public static void main(String[] arguments) throws InterruptedException {
        var password = System.getenv("PASSWORD");
        var config = DefaultJedisClientConfig.builder().password(password).ssl(password != null).build();
        var sentinels = Set.of(new HostAndPort("kv1", 6379), new HostAndPort("kv2", 6379), new HostAndPort("kv3", 6379));
        var pool = new JedisSentinelPool("orders", sentinels, config, config);
        while (true) {
            long started = System.currentTimeMillis();
            try (var client = pool.getResource()) {
                long value = client.incr("app/jedis");
                System.out.println(started + " " + System.currentTimeMillis() + " " + value);
            } catch (JedisException error) {
                System.err.println(error);
            }
            Thread.sleep(50);
        }
    }
}
