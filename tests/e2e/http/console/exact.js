// @ts-check
// An operator looks for what a push has changed, and edits the result. The page reformats nothing.

const assert = require('node:assert/strict');
const { members, request, story } = require('./browser');

/** @type {(key: string, value: string | Uint8Array) => Promise<unknown>} */
const put = (key, value) => request('PUT', `/v1/kv/${key}`, value);
/** @type {(key: string) => Promise<{ value: string, lease: number, mod_revision: number }>} */
const entry = async (key) => JSON.parse(String(await request('GET', `/v1/kv?key=${key}`))).kvs[0];

story(async ({ page, see, click, check }) => {
  /** @type {(view: string) => Promise<unknown>} */
  const open = (view) => page.goto(`${members[0]}/#/${view}`);
  const changedLines = () => page.locator('details[open] .diff > :is(del, ins)').allTextContents();
  const value = page.getByLabel('Value');
  const undoButtons = page.getByRole('button', { name: 'Undo', exact: true });

  /** @type {(key: string, before: string, after: string | Uint8Array) => Promise<string[]>} */
  async function compare(key, before, after) {
    await put(key, before);
    await put(key, after);
    await open(`key?key=${key}`);
    await page.getByText(`revision ${(await entry(key)).mod_revision}`).nth(1).waitFor();
    return changedLines();
  }

  // One missing comma is one changed line, with the file's own indentation.
  const settings = Object.fromEntries(Array.from({ length: 200 }, (_, n) => [`path${n}`, `C:\\${n}`]));
  for (const indent of ['    ', '\t']) {
    const good = JSON.stringify(settings, null, indent);
    const line = `${indent}"path99": "C:\\\\99"`;
    const key = `comma${indent.length}`;
    assert.deepEqual(await compare(key, good, good.replace(`${line},`, line)), [`- ${line},`, `+ ${line}`]);
    await click('Changes');
    await undoButtons.first().click();
    await page.locator('dialog ins').waitFor();
    assert.deepEqual(await changedLines(), [`- ${line}`, `+ ${line},`]);
    if (indent === '\t') await check('comma');
    await click('Undo 1 key');
    await see('Reverted 1 key.');
    await open(`key?key=${key}`);
    assert.equal(await page.locator('pre').textContent(), good);
  }

  // So is a byte that is not UTF-8. Changes of spacing and of line ends are visible.
  assert.deepEqual(await compare('latin', 'a\ncafé\nb', Buffer.from('a\ncafé\nb', 'latin1')), ['- café', '+ caf\\xe9']);
  assert.deepEqual(await compare('spacing', '{"a":1}', '{"a": 1}'), ['- {"a":1}', '+ {"a": 1}']);
  assert.deepEqual(await compare('end', '[1]', '[1]\n'), ['+ ']);
  await see('The line break at the end is added.');
  assert.deepEqual(await compare('crlf', '[\n1]', '[\r\n1]'), ['- [', '+ [\\r']);
  await see('Only the line ends differ');
  await check('line-ends');

  // An edit of compact JSON is saved as it was typed, whatever it has become.
  for (const [typed, isJson] of /** @type {const} */ ([
    ['[db]\nhost=x\nport=1', false],
    ['{\n    "a": two words\n}', false],
    ['{\n    "a": 2\n}\n', true],
  ])) {
    await put('json', '{"a":1}');
    await open('edit?key=json');
    await value.fill(typed);
    await click('Save');
    if (!isJson) await click('Save anyway');
    await see('Last changed');
    assert.equal((await entry('json')).value, typed);
  }

  // A colleague sets a TTL meanwhile. The conflict says so, and overwriting keeps it.
  for (const view of ['edit?key=shared', 'new?prefix=shared']) {
    await put('shared', 'old');
    await open(view);
    await value.fill('mine');
    await put('shared?ttl=1h', 'theirs');
    await click('Save');
    await see('The key has a TTL or a lease. Overwriting keeps it');
    if (view.startsWith('edit')) await check('ttl-conflict');
    await click('Overwrite it');
    await see(/min left of 60 min/);
    assert.equal((await entry('shared')).value, 'mine');
  }

  // After a compaction, the oldest change is no creation, and cannot be undone.
  await request('POST', `/v1/compact?revision=${(await entry('shared')).mod_revision}`);
  await put('later', 'first\nsecond');
  await page.reload();
  await see('The value before this change is compacted.');
  assert.deepEqual(await changedLines(), []);
  await check('compacted');
  await click('Changes');
  await see('first second');
  assert.deepEqual(await page.locator('tbody td:last-child').allInnerTexts(), ['Undo', 'compacted']);
}, /status of 410/);
