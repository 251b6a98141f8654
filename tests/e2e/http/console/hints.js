// A newcomer pastes the console's commands, which write a key and grow one member into three.
// BINARY is the path of raftkv, and SPARE_PORTS has six reserved ports.

const { execSync, spawn } = require('node:child_process');
const { once } = require('node:events');
const fs = require('node:fs');
const os = require('node:os');
const { assert, members, request, story } = require('./browser');

const sparePorts = process.env.SPARE_PORTS.split(',');
const pagePort = Number(new URL(members[0]).port);
const NEW_PORT = /(?<=--advertise-peer \S+:|--port )\d+/g;

story(async ({ page, see, click, check }) => {
  const card = (name) => page.getByRole('region', { name });
  const commandIn = (name) => card(name).locator('pre').innerText();
  await page.goto(`${members[0]}/`);
  await see('Start the second on the same machine');
  await check('hints');
  await click('New key');
  await page.getByLabel('Value').waitFor();
  await click('Cluster');

  execSync(await commandIn('Write a key'), { stdio: 'pipe', env: { PATH: process.env.PATH } });
  assert.equal(String(await request('GET', '/greeting')), 'hello');
  await card('Write a key').waitFor({ state: 'detached' });

  // The command follows the member's addresses and its secret.
  const status = JSON.parse(await request('GET', '/status'));
  await page.route('**/status*', (route) => route.fulfill({ json: status }));
  for (const [member, expected] of [
    [{ urls: ['http://[::1]:2380'], client_urls: ['http://[::1]:2379'] }, "'http://[::1]:2381' --port 2382"],
    // The page comes from the port after the advertised one, as with `--listen-plain`.
    [{ client_urls: [`http://[::1]:${pagePort - 1}`] }, `--port ${pagePort + 1}`],
    [{ urls: ['http://kv1:9021'], secrets: ['fingerprint'] }, 'raftkv --join http://kv1:9021 --secret-file secret'],
  ]) {
    Object.assign(status.members[0], member);
    await see(expected);
  }
  await page.unrouteAll({ behavior: 'wait' });

  const cwd = fs.mkdtempSync(`${os.tmpdir()}/raftkv-hints-`);
  fs.symlinkSync(process.env.BINARY, `${cwd}/raftkv`);
  const started = [];
  try {
    for (const [step, ordinal] of ['second', 'second', 'third'].entries()) {
      await see(`Start the ${ordinal} on the same machine`);
      // Other tests may have the offered ports.
      const offered = await commandIn('Add a member');
      const command = offered.replace(NEW_PORT, () => sparePorts.pop());
      const child = spawn(`exec ./${command}`, { shell: true, cwd, stdio: ['ignore', 'ignore', 'inherit'] });
      started.push({ child, exit: once(child, 'exit') });
      if (step > 0) continue;
      // The operator removes the first new member, whose directory stays.
      await see('Start the third');
      await request('DELETE', '/v1/members/2');
    }
    await see('tolerates 1 failure');
    assert.equal(await card('Add a member').count(), 0);
  } finally {
    for (const { child } of started) child.kill('SIGKILL');
    await Promise.all(started.map(({ exit }) => exit));
    fs.rmSync(cwd, { recursive: true });
  }
});
