// A student cuts off the leader of `raftkv demo`, and watches its log diverge and be replaced.

const { assert, members, order, request, story } = require('./browser');

story(async ({ page, see, click, check }) => {
  const member = (id) => page.locator('.members li', { hasText: `member-${id}` });
  await page.goto(`${members[0]}/`);
  await see('The cluster is healthy');
  await request('POST', '/v1/members/1/lead');
  await member(1).locator('.badge.leader').waitFor();

  await order('partition', 1);
  await member(1).getByText('cut off').waitFor();
  await member(1).locator('.badge.leader').waitFor({ state: 'detached' });
  const title = await member(1).locator('i.stored').last().getAttribute('title');
  const [, index, oldTerm] = title.match(/Index (\d+), term (\d+)/);
  const committedTerm = async (id) => +(await member(id).locator(`i.committed[title^="Index ${index},"]`).innerText());
  // Retries may have made the uncommitted tail longer than the majority's log.
  for (let left = await member(1).locator('i.stored').count(); left > 0; left--) await request('PUT', '/v1/kv/k', 'v');
  const newTerm = await committedTerm(2);
  assert(newTerm > oldTerm, `the majority has term ${newTerm} instead of: ${title}`);
  await see('in the demo to end the partition');
  await check('demo-partition');

  await order('reconnect', 1);
  assert.equal(await committedTerm(1), newTerm);
  await see("member-1 replaced its uncommitted entries with the leader's.");

  // The console outlives the member that serves it.
  for (const [fault, repair] of [
    ['freeze', 'reconnect'],
    ['kill', 'start'],
  ]) {
    await member(1).getByText('serves this page').waitFor();
    await order(fault, 1);
    await member(2).getByText('serves this page').waitFor();
    await member(1).locator('.log.frozen i.committed').first().waitFor();
    await order(repair, 1);
  }
  // The member may also change between the two requests of one poll.
  await page.route('**/v1/positions', (route) => route.fulfill({ json: { positions: {} } }));
  await member(3).locator('.log.frozen').waitFor();
  await page.unrouteAll({ behavior: 'wait' });

  await click('Keys');
  await see('greeting');
}, /Failed to load resource|did not respond/);
