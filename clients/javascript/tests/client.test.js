// Tests what is particular to this package. Failover is in the stories of tests/e2e/clients.
'use strict';

const assert = require('node:assert/strict');
const { randomBytes } = require('node:crypto');
const { getEventListeners, once } = require('node:events');
const { mkdtemp, rm, writeFile } = require('node:fs/promises');
const { createServer } = require('node:http');
const { tmpdir } = require('node:os');
const { test } = require('node:test');
const { setTimeout: sleep } = require('node:timers/promises');
const { Attempt } = require('../src/http.js');
const { Client, Unavailable, toBuffer } = require('../src/index.js');
const { settingsOf } = require('../src/settings.js');
const { temporaryMember } = require('../src/testing.js');

async function start(t) {
  const member = await temporaryMember();
  const kv = new Client(member.url);
  t.after(() => kv.close().then(member.stop));
  return { kv, member };
}

async function waitFor(condition) {
  const deadline = performance.now() + 60_000;
  while (!(await condition())) {
    assert.ok(performance.now() < deadline, String(condition));
    await sleep(20);
  }
}

/** Sends a write whose attempts get these statuses and error codes, and then 200. */
async function scriptedDelete(t, responses, beforeResponse = () => {}) {
  const server = createServer((request, response) => {
    if (request.url === '/readyz') return response.end();
    beforeResponse();
    const [status, code] = responses.shift() ?? [200, ''];
    response.writeHead(status, { 'x-error-code': code, connection: 'close' }).end('{"deleted": 0}');
  });
  await once(server.listen(0, '127.0.0.1'), 'listening');
  const kv = new Client(`127.0.0.1:${server.address().port}`);
  t.after(() => kv.close().then(() => server.close()));
  return kv.deletePrefix('k', { timeoutMs: 600_000 });
}

test('conditional writes have one winner', async (t) => {
  const { kv } = await start(t);
  const revision = await kv.create('k', 'first');
  assert.equal(await kv.create('k', 'second'), null);
  assert.deepEqual(await kv.entry('k'), { key: 'k', value: 'first', revision, createRevision: revision, version: 1 });
  assert.equal(await kv.compareAndSet('k', 'third', { revision }), revision + 1);
  assert.equal(await kv.compareAndSet('k', 'fourth', { revision }), null);
  assert.deepEqual([await kv.get('k'), await kv.delete('k'), await kv.delete('k'), await kv.get('k')], ['third', true, false, null]);
});

test('txn returns one result per operation', async (t) => {
  const { kv } = await start(t);
  const then = [{ put: 'a', value: '1' }, { incr: 'a', by: 2 }, { delete: 'b' }, { get: 'b' }];
  assert.deepEqual((await kv.txn({ when: [{ key: 'a', exists: false }], then })).results, [null, 3, false, null]);
  const failed = await kv.txn({ when: [{ key: 'a', op: '<', value: '2' }], otherwise: [{ get: 'a' }] });
  assert.deepEqual([failed.succeeded, failed.results[0].value], [false, '3']);
  await assert.rejects(kv.incr('a', { by: Number.MAX_SAFE_INTEGER }), RangeError);
});

test('list reads all pages, and strings keep all bytes', async (t) => {
  const { kv } = await start(t);
  const keys = [...Array.from({ length: 2100 }, (_, n) => `k/${1000 + n}`), 'k/é😀\udcff//../+'];
  await kv.txn({ then: keys.map((key) => ({ put: key, value: new Uint16Array([0, 0xfffe]).subarray(1) })) });
  const entries = await kv.list('k/');
  assert.deepEqual(entries.map(({ key }) => key), keys);
  await kv.put('copy', entries[0].value);
  for (const bytes of [toBuffer(entries[0].value), await kv.getBuffer('copy'), await kv.getBuffer(keys.at(-1))]) {
    assert.equal(bytes.toString('hex'), 'feff');
  }
  await assert.rejects(kv.deletePrefix(''), /non-empty/);
  assert.equal(await kv.deletePrefix('k/'), keys.length);
});

test('touch outlasts the TTL, and incr does not', async (t) => {
  const { kv } = await start(t);
  await kv.put('session', 'Ann', { ttlMs: 3000 });
  assert.equal(await kv.incr('timer', { by: 5, ttlMs: 4000 }), 5);
  await waitFor(async () => (await kv.touch('session')) && (await kv.incr('timer', { ttlMs: 4000 })) === 1);
  assert.equal(await kv.touch('missing'), null);
});

test('bad arguments are errors', async (t) => {
  const { kv } = await start(t);
  for (const argument of [{ url: 'kv1' }, { RAFTKV_ENDPOINTS: 'kv1' }, [], 9121, null, 'ftp://kv1', 'http://a:b@kv1']) {
    assert.throws(() => new Client(argument), TypeError);
  }
  for (const [value, options] of [[5], [undefined], ['\ud83d'], ['v', { ttl: 5 }], ['v', { ttlMs: '5s' }], ['v', 5]]) {
    await assert.rejects(kv.put('k', value, options), TypeError);
  }
  await assert.rejects(kv.compareAndSet('k', 'v', { revision: undefined }), TypeError);
  await assert.rejects(kv.txn({ if: [{ key: 'k', exists: true }], then: [{ put: 'k', value: 'v' }] }), TypeError);
  assert.deepEqual(await kv.list(''), []);
});

test('settings prefer arguments and TLS', (t) => {
  const { env } = process;
  t.after(() => (process.env = env));
  process.env = { RAFTKV_ENDPOINTS: 'kv1, localhost:1,HTTPS://kv2:2/,', RAFTKV_USER: 'ann', RAFTKV_PASSWORD: 'secret' };
  assert.deepEqual(settingsOf().urls, ['https://kv1:9121', 'http://localhost:1', 'https://kv2:2']);
  assert.deepEqual(settingsOf().headers, { authorization: 'Basic YW5uOnNlY3JldA==' });
  assert.deepEqual(settingsOf({ token: 't' }).headers, { authorization: 'Bearer t' });
  for (const argument of ['http://kv3:3', new URL('http://kv3:3'), ['http://kv3:3'], { endpoints: 'http://kv3:3' }]) {
    assert.deepEqual(settingsOf(argument).urls, ['http://kv3:3']);
  }
});

test('a lost write is unknown, and a refused one is not', async (t) => {
  const { kv, member } = await start(t);
  await kv.get('k');
  process.kill(member.pid, 'SIGSTOP');
  await assert.rejects(kv.put('k', 'v', { timeoutMs: 1000 }), { name: 'Unavailable', outcome: 'unknown' });
  process.kill(member.pid, 'SIGCONT');
  await member.stop();
  await assert.rejects(new Client(member.url).put('k', 'v', { timeoutMs: 300 }), { outcome: 'not_applied' });
});

test('a rejected retry keeps an unknown outcome', async (t) => {
  for (const [status, code, outcome] of [[504, 'outcome_unknown', 'unknown'], [502, '', 'unknown'], [503, 'unavailable', 'not_applied']]) {
    await assert.rejects(scriptedDelete(t, [[status, code], [413, 'too_large']]), { code: 'too_large', outcome });
  }
  await assert.rejects(scriptedDelete(t, [[507, 'storage_full']]), { code: 'storage_full' });
});

test('a lost write is not retried after 30 seconds', async (t) => {
  const { now } = Date;
  const suspend = () => t.mock.method(Date, 'now', () => now() + 31_000);
  await assert.rejects(scriptedDelete(t, [[504, 'outcome_unknown']], suspend), { outcome: 'unknown' });
});

test('a write is not retried just before its deadline', async (t) => {
  const now = performance.now.bind(performance);
  const stall = () => t.mock.method(performance, 'now', () => now() + 599_600);
  await assert.rejects(scriptedDelete(t, [[503, 'unavailable']], stall), { outcome: 'not_applied' });
});

test('a lock excludes and fences', async (t) => {
  const { kv } = await start(t);
  const first = await kv.lock('job');
  assert.ok(first.isHeld() && (await kv.txn({ when: [first.guard] })).succeeded);
  for (const waitMs of [0, 100]) await assert.rejects(kv.lock('job', { waitMs }), { code: 'locked' });
  assert.equal((await kv.list('job/')).length, 1);
  await first.release();
  assert.ok(!first.isHeld() && first.signal.aborted);
  assert.ok((await kv.lock('job')).token > first.token && !(await kv.txn({ when: [first.guard] })).succeeded);
});

test('a deleted key ends a lock, even if it is created again', async (t) => {
  const { kv } = await start(t);
  const locks = [await kv.lock('job/a', { ttlMs: 4000 }), await kv.lock('job/b', { ttlMs: 4000 })];
  await kv.deletePrefix('job/');
  await kv.put(locks[1].guard.key, '');
  for (const lock of locks) {
    await waitFor(() => !lock.isHeld());
    assert.match(lock.signal.reason.message, /was deleted/);
    await lock.release();
  }
});

test('a lock outlasts reads that hang', async (t) => {
  const { member } = await start(t);
  const kv = new Client(member.url, { timeoutMs: 3000 });
  const { send } = Attempt.prototype;
  let reads = 0;
  t.mock.method(Attempt.prototype, 'send', function (headers) {
    return this.request.method === 'GET' ? new Promise(() => reads++) : send.call(this, headers);
  });
  t.after(() => kv.close());
  const lock = await kv.lock('job', { ttlMs: 4000 });
  await waitFor(() => reads > 1 || !lock.isHeld());
  assert.ok(lock.isHeld());
});

test('an error in plain text keeps its code and text', async (t) => {
  const directory = await mkdtemp(`${tmpdir()}/raftkv-`);
  t.after(() => rm(directory, { recursive: true }));
  await writeFile(`${directory}/secret`, randomBytes(32).toString('hex'), { mode: 0o600 });
  const member = await temporaryMember({ flags: ['--secret-file', `${directory}/secret`] });
  t.after(member.stop);
  const expected = { message: /requires TLS/, code: 'tls_required', status: 400, outcome: 'not_applied' };
  await assert.rejects(new Client(member.url.replace('https:', 'http:')).put('k', 'v'), expected);
});

test('a lease counts from sending, and through a suspend', async (t) => {
  const { kv } = await start(t);
  const [{ send }, { now }] = [Attempt.prototype, Date];
  t.mock.method(Attempt.prototype, 'send', async function (headers) {
    await send.call(this, headers);
    t.mock.method(Date, 'now', () => now() + 451_000);
  });
  assert.equal((await kv.lease(600_000)).isValid(), false);
});

test('an outage ends a lock, but not a lease', async (t) => {
  const { kv, member } = await start(t);
  const [lock, lease] = [await kv.lock('job', { ttlMs: 4000 }), await kv.lease(4000)];
  await kv.put('instance', 'up', { lease });
  process.kill(member.pid, 'SIGSTOP');
  await once(lock.signal, 'abort');
  await waitFor(() => !lease.isValid());
  process.kill(member.pid, 'SIGCONT');
  await waitFor(() => lease.isValid());
  assert.ok((await kv.get('instance')) === 'up' && !lock.isHeld() && lock.signal.reason instanceof Unavailable);
  await fetch(`${member.url}/v1/leases/${lease.id}`, { method: 'DELETE' });
  await lease.ended;
});

test('a signal ends a wait and a follower', async (t) => {
  const { kv } = await start(t);
  await kv.lock('job');
  const controller = new AbortController();
  const { signal } = controller;
  const copies = kv.follow('job/', { signal });
  await copies.next();
  const waiter = kv.lock('job', { signal });
  assert.equal((await copies.next()).value.size, 2);
  const ends = [waiter, copies.next()].map((promise) => assert.rejects(promise, { name: 'AbortError' }));
  controller.abort();
  await Promise.all(ends);
  assert.equal((await kv.list('job/')).length, 1);
});

test('return and throw end a follower that waits for a change', { timeout: 60_000 }, async (t) => {
  const { kv } = await start(t);
  const [returned, thrown] = [kv.follow('k'), kv.follow('k')];
  await Promise.all([returned.next(), thrown.next()]);
  const pending = [returned.next(), thrown.next()];
  assert.ok((await returned.return()).done);
  await assert.rejects(thrown.throw(new Error('stop')), /stop/);
  assert.ok((await Promise.all(pending)).every(({ done }) => done));
});

test('calls that share a signal add one listener, and remove it', async (t) => {
  const { kv } = await start(t);
  const controller = new AbortController();
  const { signal } = controller;
  await kv.get('k', { signal });
  assert.equal(getEventListeners(signal, 'abort').length, 0);
  const calls = Array.from({ length: 20 }, () => [kv.get('k', { signal }), kv.lock('job', { signal }), kv.follow('k', { signal }).next()]);
  const ends = calls.flat().map((call) => assert.rejects(call, { name: 'AbortError' }));
  assert.equal(getEventListeners(signal, 'abort').length, 1);
  controller.abort();
  await Promise.all(ends);
  assert.equal(getEventListeners(signal, 'abort').length, 0);
});

test('close leaves no timer, socket or waiter', async (t) => {
  const { kv: holder, member } = await start(t);
  await holder.lock('job');
  const count = (kind) => process.getActiveResourcesInfo().filter((each) => each === kind).length;
  const timers = count('Timeout');
  const kv = new Client(member.url, { timeoutMs: 60_000 });
  const counts = Array.from({ length: 300 }, () => kv.incr('n'));
  await counts[0];
  assert.ok(count('TCPSocketWrap') < 100);
  assert.equal(new Set(await Promise.all(counts)).size, 300);

  await kv.lease(60_000);
  const copies = kv.follow('other/');
  await copies.next();
  const [rest, waiter] = [copies.next(), assert.rejects(kv.lock('job'), { code: 'closed' })];
  await waitFor(async () => (await holder.list('job/')).length === 2);
  await kv.close();
  await waiter;
  assert.ok((await rest).done && (await holder.list('job/')).length === 1);
  await waitFor(() => count('Timeout') <= timers && count('TCPSocketWrap') === 0);
  await assert.rejects(kv.get('k'), { code: 'closed' });
});
