// A program that scripts/steps/packages compiles and loads against the installed package, once with
// `import` and once with `require`.

import { Client, RaftkvError, Unavailable, toBuffer } from 'raftkv';
import { temporaryMember } from 'raftkv/testing';

export async function use(): Promise<Buffer> {
  await using member = await temporaryMember();
  await using kv = new Client(member.url, { timeoutMs: 1000 });
  await using lock = await kv.lock('job');
  await kv.txn({ when: [lock.guard], then: [{ put: 'k', value: 'v', lease: await kv.lease(5000) }] });
  // @ts-expect-error: the option is ttlMs.
  await kv.put('k', 'v', { ttl: 5 });
  return toBuffer((await kv.get('k')) ?? '');
}

if (!(new Unavailable('') instanceof RaftkvError)) throw new Error('the errors are not exported');
void new Client('kv1').close();
