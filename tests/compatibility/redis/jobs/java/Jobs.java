// Jobs of Java libraries. tests/compatibility/redis/libraries runs them.

import java.time.Duration;
import java.time.Instant;
import java.util.Collections;
import java.util.concurrent.Callable;
import java.util.concurrent.Executors;
import java.util.concurrent.atomic.AtomicInteger;
import net.javacrumbs.shedlock.core.LockConfiguration;
import net.javacrumbs.shedlock.provider.redis.spring.RedisLockProvider;
import org.springframework.data.redis.connection.lettuce.LettuceConnectionFactory;
import org.springframework.data.redis.core.StringRedisTemplate;
import org.springframework.integration.redis.util.RedisLockRegistry;

public class Jobs {
    /** Returns the function that releases the lock, or null if another client holds the lock. */
    interface Lock {
        Runnable tryLock(Duration ttl);
    }

    static final LettuceConnectionFactory connections =
            new LettuceConnectionFactory("127.0.0.1", Integer.parseInt(System.getenv("REDIS_PORT")));

    public static void main(String[] arguments) {
        connections.afterPropertiesSet();
        boolean passed = job(RedisLockRegistry.class, ttl -> {
            // Each caller has its own registry, because a registry also has a local lock.
            var lock = new RedisLockRegistry(connections, "spring", ttl.toMillis()).obtain("lock");
            return lock.tryLock() ? lock::unlock : null;
        });
        passed &= job(RedisLockProvider.class, ttl -> new RedisLockProvider(connections)
                .lock(new LockConfiguration(Instant.now(), "shedlock", ttl, Duration.ZERO))
                .<Runnable>map(lock -> lock::unlock)
                .orElse(null));
        System.exit(passed ? 0 : 1);
    }

    static boolean job(Class<?> library, Lock lock) {
        boolean passed = true;
        try {
            excludes(lock);
            expires(lock);
        } catch (Exception error) {
            error.printStackTrace();
            passed = false;
        }
        var jar = library.getProtectionDomain().getCodeSource().getLocation().getPath();
        System.out.println(jar.replaceAll(".*/(.*)-(.*)\\.jar", "$1 $2, lock: ") + (passed ? "ok" : "FAILED"));
        return passed;
    }

    /** Checks that 60 callers hold the lock one at a time. */
    static void excludes(Lock lock) throws Exception {
        var values = new StringRedisTemplate(connections).opsForValue();
        var holders = new AtomicInteger();
        values.set("guarded", "0");
        Callable<Void> increment = () -> {
            var release = acquire(lock, Duration.ofMinutes(1));
            check(holders.incrementAndGet() == 1, "two holders");
            values.set("guarded", String.valueOf(Integer.parseInt(values.get("guarded")) + 1));
            holders.decrementAndGet();
            release.run();
            return null;
        };
        for (var result : Executors.newFixedThreadPool(6).invokeAll(Collections.nCopies(60, increment))) {
            result.get();
        }
        check(values.get("guarded").equals("60"), "lost an increment");
    }

    static void expires(Lock lock) throws Exception {
        var started = Instant.now();
        acquire(lock, Duration.ofSeconds(1));
        acquire(lock, Duration.ofMinutes(1)).run();
        check(Instant.now().isAfter(started.plusMillis(900)), "the lock expired early");
    }

    static Runnable acquire(Lock lock, Duration ttl) throws Exception {
        var deadline = Instant.now().plusSeconds(30);
        Runnable release;
        while ((release = lock.tryLock(ttl)) == null) {
            check(Instant.now().isBefore(deadline), "no lock after 30 s");
            Thread.sleep(20);
        }
        return release;
    }

    static void check(boolean holds, String failure) {
        if (!holds) {
            throw new IllegalStateException(failure);
        }
    }
}
