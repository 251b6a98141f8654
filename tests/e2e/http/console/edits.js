// An operator edits and deletes keys. The store then holds what the form and the history have shown.

const { assert, members, request, story } = require('./browser');

const put = (key, value) => request('PUT', `/v1/kv/${key}`, value);
const entry = async (key) => JSON.parse(await request('GET', `/v1/kv?key=${key}`)).kvs[0];

story(async ({ page, see, click, check }) => {
  const open = (view) => page.goto(`${members[0]}/#/${view}`);

  // A new key that replaces one with a TTL can drop it.
  await put('token?ttl=1h', 'old');
  await open('new?prefix=token');
  await page.getByLabel('Value').fill('new');
  await click('Save');
  await page.getByLabel('Never expire').check();
  await click('Overwrite it');
  await see('Last changed');
  assert.equal((await entry('token')).lease, 0);

  await put('token?ttl=1h', 'old');
  await open('edit?key=token');
  await page.getByLabel('Never expire').check();
  await click('Save');
  await see('Last changed');
  assert.equal((await entry('token')).lease, 0);

  // The operator's own write, whose response was lost, is no conflict for the next edit.
  await open('edit?key=token');
  await page.route('**/v1/txn', (route) => route.fetch().then(() => route.abort()), { times: 1 });
  await page.getByLabel('Value').fill('first');
  await click('Save');
  await see('Outcome unknown.');
  await page.getByLabel('Value').fill('second');
  await click('Save');
  await see('Last changed');
  assert.equal((await entry('token')).value, 'second');

  // The history shows only the surroundings of each changed line.
  const lines = Array.from({ length: 1200 }, (_, n) => `setting ${n} = ${'x'.repeat(60)}`);
  await put('long', lines.join('\n'));
  await put('long', lines.with(150, 'changed').toSpliced(1190, 1).join('\n'));
  await open('key?key=long');
  await see('+ changed');
  const shown = (tag) => page.locator(`details[open] .diff > ${tag}`).allInnerTexts();
  assert.deepEqual(await shown(':is(del, ins)'), [`- ${lines[150]}`, '+ changed', `- ${lines[1190]}`]);
  assert.deepEqual(await shown('.muted'), ['⋯ 147 unchanged lines', '⋯ 1,033 unchanged lines', '⋯ 6 unchanged lines']);
  await check('long-diff');

  // It cuts a long line to the surroundings of the change, and shows a space at the end.
  for (const value of ['A', 'B']) await put('wide', `${'x'.repeat(5000)}${value}${'y'.repeat(5000)}\nend${value === 'A' ? ' ' : ''}`);
  await open('key?key=wide');
  await see('- end\\x20');
  assert.deepEqual(await shown('ins'), [`+ …${'x'.repeat(100)}B${'y'.repeat(100)}…`, '+ end']);

  // Each diff of two short lists has the lines of both, in order. No line is far enough to be folded.
  const wrong = await page.evaluate(async () => {
    const { diff } = await import('./ui/diff.js');
    const lists = ['a', 'b', 'aa', 'ab', 'ba', 'abc', 'cab', 'aba', 'bbb', 'abca', 'cbab', 'baac'];
    const isRight = (before, after) => {
      const rows = [...diff([...before].join('\n'), [...after].join('\n'))[0].children];
      const without = (tag) => rows.flatMap((row) => (row.localName === tag ? [] : row.textContent.at(-1))).join('');
      return before === after || (without('ins') === before && without('del') === after);
    };
    return lists.flatMap((before) => lists.filter((after) => !isRight(before, after)).map((after) => [before, after]));
  });
  assert.deepEqual(wrong, []);

  // A key that changes before each confirmation can still be deleted.
  await open('key?key=token');
  await click('Delete');
  await put('token', 'heartbeat');
  await click('Delete key');
  await click('Delete it anyway');
  await see('This key does not exist.');

  // Long names that differ only at the end stay distinct, and a phone has room for all tabs.
  await put('registry/deployments/production-eu-west/checkout-service-canary-1', 'v');
  await click('Changes');
  const cell = page.locator('td', { hasText: 'canary-1' });
  assert(await cell.evaluate((element) => element.scrollWidth <= element.clientWidth));
  await see(/^\d{4}-\d\d-\d\d \d\d:/);
  await page.setViewportSize({ width: 390, height: 740 });
  const tops = await page.locator('header nav a').evaluateAll((tabs) => tabs.map((tab) => tab.offsetTop));
  assert.equal(new Set(tops).size, 1);
}, /Failed to load resource/);
