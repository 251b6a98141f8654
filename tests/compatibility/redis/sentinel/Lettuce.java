import io.lettuce.core.RedisClient;
import io.lettuce.core.RedisException;
import io.lettuce.core.RedisURI;
import io.lettuce.core.codec.StringCodec;
import io.lettuce.core.masterreplica.MasterReplica;
import java.time.Duration;
import java.util.List;
import java.util.concurrent.CancellationException;

/** The Lettuce client of tests/compatibility/redis/failover. It connects as Spring does with `readFrom`. */
public class Lettuce {
    public static void main(String[] arguments) throws InterruptedException {
        var uri = secure(RedisURI.builder()).withSentinelMasterId("orders").withTimeout(Duration.ofSeconds(5));
        for (var host : List.of("kv1", "kv2", "kv3")) {
            uri.withSentinel(secure(RedisURI.Builder.redis(host, 6379)).build());
        }
        var client = MasterReplica.connect(RedisClient.create(), StringCodec.UTF8, uri.build()).sync();
        while (true) {
            long started = System.currentTimeMillis();
            try {
                long value = client.incr("app/lettuce");
                System.out.println(started + " " + System.currentTimeMillis() + " " + value);
            } catch (RedisException | CancellationException error) {
                // Lettuce cancels the commands that wait for a former master.
                System.err.println(error);
            }
            Thread.sleep(50);
        }
    }

    private static RedisURI.Builder secure(RedisURI.Builder uri) {
        var password = System.getenv("PASSWORD");
        return password == null ? uri : uri.withSsl(true).withPassword(password.toCharArray());
    }
}
