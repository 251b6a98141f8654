// A student cuts off the leader of `raftkv demo`, and watches its log diverge and be replaced.

const { assert, members, order, request, story } = require('./browser');

/** Runs in the browser. Returns whether all of an element is on the screen. */
function isInView(element) {
  return new Promise((resolve) => {
    new IntersectionObserver(([{ intersectionRatio }]) => resolve(intersectionRatio > 0.99)).observe(element);
  });
}

story(async ({ page, see, click, check }) => {
  const member = (id) => page.locator('.members li', { hasText: new RegExp(`^member-${id}`) });
  const entry = (content) => page.locator('.entries tr', { hasText: content }).last();
  await page.goto(`${members[0]}/`);
  await see('The cluster is healthy');
  await request('POST', '/v1/members/1/lead');
  await member(1).locator('.badge.leader').waitFor();

  await member(1).getByText('voted for itself').waitFor();
  await see('voted for member-1');
  await entry('greeting = hello').getByText('committed').nth(2).waitFor();
  await see('a new leader begins its term');

  await order('partition', '1; put x <b>old at 1 &');
  await entry('x = <b>old').getByText('stored').waitFor();
  await click('Hide values');
  await entry('x = <b>old').getByText('<b>old').waitFor({ state: 'hidden' });
  await click('Show values');
  await member(1).getByText('cut off').waitFor();
  await member(1).locator('.badge.leader').waitFor({ state: 'detached' });

  // Both writes are visible without scrolling. Clock ticks add rows, so the whole table must fit.
  await request('PUT', '/v1/kv/x', 'new');
  await entry('x = new').getByText('committed').nth(1).waitFor();
  await page.setViewportSize({ width: 1280, height: 800 });
  assert.equal(await page.evaluate(() => scrollY), 0);
  for (const part of [entry('x = new'), page.getByText('x = <b>old').first(), page.locator('.entries')]) {
    assert(await part.evaluate(isInView), `${part} needs scrolling`);
  }

  const title = await member(1).locator('i.stored').last().getAttribute('title');
  const [, index, oldTerm] = title.match(/Index (\d+), term (\d+)/);
  const committedTerm = async (id) => +(await member(id).locator(`i.committed[title^="Index ${index},"]`).innerText());
  // Retries may have made the uncommitted tail longer than the majority's log.
  for (let left = await member(1).locator('i.stored').count(); left > 0; left--) await request('PUT', '/v1/kv/k', 'v');
  const newTerm = await committedTerm(2);
  assert(newTerm > oldTerm, `the majority has term ${newTerm} instead of: ${title}`);
  await see('You cut off member-1. The majority keeps working.');
  await see('Type reconnect in the demo');
  await check('demo-partition');

  await order('reconnect', 1);
  assert.equal(await committedTerm(1), newTerm);
  await see("member-1 replaced its uncommitted entries with the leader's.");

  // The console outlives the member that serves it.
  for (const [fault, repair] of [
    ['freeze', 'thaw'],
    ['kill', 'start'],
  ]) {
    await member(1).getByText('serves this page').waitFor();
    await order(fault, 1);
    await member(2).getByText('serves this page').waitFor();
    await member(1).locator('.log.frozen i.committed').first().waitFor();
    await order(repair, 1);
  }

  // The console blames no member for the user's faults, and links to none.
  for (const [fault, targets, summary, undo] of [
    ['partition', '1; partition 2', 'You cut off member-1. You cut off member-2. Without a majority', 'reconnect'],
    ['partition', '1 | 2; freeze 3', 'You cut off member-1 from member-2. Without a majority', 'thaw 3; reconnect'],
    ['kill', '1; kill 2', 'You killed member-1. You killed member-2. Without a majority', 'start 1; start 2'],
    ['freeze', '1; freeze 2; freeze 3', 'You froze member-3. What you see is stale.', 'thaw 1; thaw 2; thaw 3'],
  ]) {
    await order(fault, targets);
    await see(summary);
    await see(`Type ${undo} in the demo`);
    assert.doesNotMatch(await page.locator('body').innerText(), /repair the network|Open another member/);
    await order(undo, '');
    await see('The cluster is healthy');
  }

  // The member may also change between the two requests of one poll.
  await page.route('**/v1/positions', (route) => route.fulfill({ json: { positions: {} } }));
  await member(3).locator('.log.frozen').waitFor();
  await page.unrouteAll({ behavior: 'wait' });

  await click('Keys');
  await see('greeting');
}, /Failed to load resource|did not respond|status 503/);
