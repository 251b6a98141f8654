'use strict';

const { spawn } = require('node:child_process');
const { once } = require('node:events');
const { createInterface } = require('node:readline');
const { checkNames } = require('./arguments.js');

const STOP_TIMEOUT_MS = 10_000;

/** @type {typeof import('./testing.js').temporaryMember} */
async function temporaryMember(options = {}) {
  const { flags = [], program = 'raftkv' } = checkNames(options, ['flags', 'program']);
  const child = spawn(program, ['--temporary', ...flags], { stdio: ['ignore', 'pipe', 'inherit'] });
  await once(child, 'spawn');
  const exited = once(child, 'exit');

  async function stop() {
    child.kill();
    // The test may have frozen the member.
    const timer = setTimeout(() => child.kill('SIGKILL'), STOP_TIMEOUT_MS);
    await exited;
    clearTimeout(timer);
  }

  for await (const line of createInterface({ input: child.stdout })) {
    const { client_url: url, redis_address: redisAddress, pid } = JSON.parse(line);
    // The member exits with its parent, so it need not keep that alive.
    child.stdout.destroy();
    child.unref();
    return { url, redisAddress, pid, stop, [Symbol.asyncDispose]: stop };
  }
  throw new Error(`${program} did not start; see its log on stderr`);
}

module.exports = { temporaryMember };
