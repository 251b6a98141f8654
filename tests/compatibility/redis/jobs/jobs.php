<?php
// The session handler of phpredis, and its errors. tests/compatibility/redis/libraries runs this job.

$port = (int) getenv('REDIS_PORT');
ini_set('session.save_handler', 'redis');
ini_set('session.save_path', "tcp://127.0.0.1:$port");
ini_set('session.use_cookies', '0');
ini_set('redis.session.locking_enabled', '1');
ini_set('redis.session.lock_retries', '3000');
ini_set('redis.session.lock_wait_time', '10000');
// The handler reports failures as warnings and notices.
set_error_handler(fn ($level, $message) => throw new ErrorException($message));

function visit(): int
{
    session_id('ann');
    session_start();
    $visits = $_SESSION['visits'] = ($_SESSION['visits'] ?? 0) + 1;
    session_write_close();
    return $visits;
}

function check(bool $holds, string $failure): void
{
    $holds or throw new RuntimeException($failure);
}

if ($argc > 1) {
    array_map(visit(...), range(1, 10));
    exit;
}

$result = 'ok';
try {
    // Without the session lock, these processes would overwrite each other's visits.
    $workers = array_map(fn () => proc_open([PHP_BINARY, __FILE__, 'worker'], [], $pipes), range(1, 6));
    check(array_map(proc_close(...), $workers) === array_fill(0, 6, 0), 'a worker failed');
    ini_set('session.gc_maxlifetime', '1');
    $started = microtime(true);
    check(visit() === 61, 'lost a visit');
    $redis = new Redis();
    $redis->connect('127.0.0.1', $port);
    while ($redis->keys('PHPREDIS_SESSION:*')) {
        check(microtime(true) < $started + 20, 'the session or its lock is still there after 20 s');
        usleep(20000);
    }
    check(microtime(true) > $started + 0.99, 'the session expired early');
    // Laravel's queue and WordPress' cache ignore the result of such calls, so a refusal must throw.
    $refused = [
        fn () => $redis->rPush('jobs', 'job'),
        fn () => $redis->eval("return redis.call('RPUSH', KEYS[1], 'job')", ['jobs'], 1),
        fn () => $redis->eval("return redis.call('SCAN', 0)"),
        fn () => $redis->set('page', str_repeat('x', 2 << 20)),
        fn () => $redis->del(str_repeat('k', 5000)),
        fn () => $redis->multi()->set('page', str_repeat('x', 2 << 20)),
    ];
    foreach ($refused as $number => $call) {
        try {
            check($call() !== false, "call $number failed silently");
        } catch (RedisException $error) {
            check(str_starts_with($error->getMessage(), 'UNSUPPORTED '), $error->getMessage());
        }
    }
} catch (Exception $error) {
    fwrite(STDERR, "$error\n");
    $result = 'FAILED';
}
echo 'phpredis ', phpversion('redis'), ", sessions with locking, and refusals: $result\n";
exit($result === 'ok' ? 0 : 1);
