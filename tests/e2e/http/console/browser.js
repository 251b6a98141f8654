// Opens the console in Chromium for one story. tests/e2e/http/console.rs runs the cluster, and passes
// its client URLs in MEMBERS. With SCREENSHOTS=DIR, each checked view is also saved there.

const assert = require('node:assert/strict');
const { execFileSync } = require('node:child_process');
const { once } = require('node:events');
const axe = require('axe-core');
const { chromium } = require('playwright-core');

const members = process.env.MEMBERS.split(',');

// A view reads a key, and then the TTL of its lease. If the story deletes the key in between, the
// console handles the 404, but Chromium still logs it.
const ENDED_LEASE = /status of 404 .*\/v1\/leases\/\d+\?ttl_only=true$/;

/**
 * Has the cluster `kill` or `start` the member with this index, or `add` one. `raftkv` runs a
 * command line as root. The demo takes its own commands.
 */
async function order(action, index = 0) {
  console.log(`${action} ${index}`);
  await once(process.stdin, 'data');
}

/** Sends a request as another client, to a cluster without TLS. */
async function request(method, path, body) {
  const response = await fetch(members[0] + path, { method, body });
  assert(response.ok, `${method} ${path}: ${response.status}`);
  return Buffer.from(await response.arrayBuffer());
}

/** Writes `length` keys with the same value, numbered from 100000. */
async function fillPrefix(prefix, length, value) {
  const batch = Math.min(100, Math.ceil(1e6 / value.length));
  const requests = [];
  for (let first = 0; first < length; first += batch) {
    const put = (_, n) => ({ put: { key: `${prefix}${100_000 + first + n}`, value } });
    const then = Array.from({ length: Math.min(batch, length - first) }, put);
    requests.push(request('POST', '/v1/txn', JSON.stringify({ then })));
    if (requests.length === 4) await Promise.all(requests.splice(0));
  }
  await Promise.all(requests);
}

const countKeys = async (prefix) => JSON.parse(await request('GET', `/v1/kv?prefix=${prefix}&count_only=true`)).count;

/** Checks accessibility and the width of the page: on a desktop in light, and on a phone in dark. */
async function checkView(page, name) {
  for (const [colorScheme, width, height] of [
    ['dark', 375, 740],
    ['light', 1280, 860],
  ]) {
    await page.emulateMedia({ colorScheme, reducedMotion: 'reduce' });
    await page.setViewportSize({ width, height });
    await page.evaluate(axe.source);
    const { violations } = await page.evaluate(async () => {
      await Promise.allSettled(document.getAnimations().map((animation) => animation.finished));
      return axe.run({ preload: false });
    });
    const findings = violations.map(({ id, nodes }) => `${id}: ${nodes[0].html} ${nodes[0].failureSummary}`);
    if (process.env.SCREENSHOTS) {
      await page.screenshot({ path: `${process.env.SCREENSHOTS}/${name}-${colorScheme}.png`, fullPage: true });
    }
    assert.deepEqual(findings, [], `${name} in ${colorScheme}`);
    assert(await page.evaluate(() => document.documentElement.scrollWidth <= innerWidth), `${name} is too wide`);
  }
}

/**
 * Runs a story. Any error in the browser's console fails it, unless it matches `expectedErrors`.
 * `options` are those of a Playwright context.
 */
async function story(steps, expectedErrors, options = {}) {
  const executablePath = execFileSync('sh', ['-c', 'command -v chromium'], { encoding: 'utf8' }).trim();
  const browser = await chromium.launch({
    executablePath,
    args: ['--no-proxy-server', '--host-resolver-rules=MAP * 127.0.0.1'],
  });
  const page = await (await browser.newContext({ ignoreHTTPSErrors: true, ...options })).newPage();
  page.setDefaultTimeout(60_000);
  const errors = [];
  page.on('console', (message) => {
    if (['error', 'warning'].includes(message.type())) errors.push(`${message.text()} at ${message.location().url}`);
  });
  page.on('pageerror', (error) => errors.push(error.stack));
  page.on('dialog', (dialog) => errors.push(`a script ran: ${dialog.message()}`) && dialog.dismiss());
  let failure;
  try {
    await steps({
      page,
      see: (text) => page.getByText(text).first().waitFor(),
      click: (name) =>
        page
          .getByRole('button', { name, exact: true })
          .or(page.getByRole('link', { name, exact: true }))
          .last()
          .click(),
      check: (name) => checkView(page, name),
    });
    assert.deepEqual(
      errors.filter((error) => !ENDED_LEASE.test(error) && !expectedErrors?.test(error)),
      [],
    );
  } catch (error) {
    failure = error;
    console.error(error, errors, await page.locator('body').innerText());
  }
  await browser.close();
  // The Rust test panics with this line, so that the summary of a run has the cause.
  if (failure) console.log(`fail ${failure.message.replace(/\s+/g, ' ')}`);
  process.exit(failure ? 1 : 0);
}

module.exports = { assert, countKeys, fillPrefix, members, order, request, story };
