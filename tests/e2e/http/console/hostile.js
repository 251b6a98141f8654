// Keys and values contain markup, scripts and bytes that are not UTF-8. They stay data.

const { assert, members, request, story } = require('./browser');

const MARKUP = '<img src=x onerror=alert(1)>';
const PAGE = '<!doctype html><script>alert(2)</script>';

async function txn(operation, key, value) {
  const fields = { key_base64: btoa(key), value_base64: value && btoa(value) };
  return JSON.parse(await request('POST', '/v1/txn', JSON.stringify({ then: [{ [operation]: fields }] }))).results[0];
}

story(async ({ page, see, click, check }) => {
  await page.goto(`${members[0]}/#/changes`);
  await see('live');
  // Each key with its label. A browser would drop `..` from a URL's path.
  const keys = {
    ' a b ': '\\x20a b\\x20',
    '..': '..',
    [MARKUP]: MARKUP,
    'a&b=%41#\\': 'a&b=%41#\\\\',
    'x\xe2\x80\xaey': 'x\\xe2\\x80\\xaey',
    '\xff\0': '\\xff\\x00',
  };
  for (const key of Object.keys(keys)) await txn('put', key, PAGE);
  await see('6 new changes');
  await see(PAGE);
  await click('Keys');
  await page.locator('table.keys').waitFor();
  assert.deepEqual(await page.locator('tbody a').allInnerTexts(), Object.values(keys));
  await check('hostile-keys');

  for (const [key, label] of Object.entries(keys)) {
    await click(label);
    await see(PAGE);
    await click('Edit');
    await page.getByLabel('Value').fill('edited');
    await click('Save');
    await see('Last changed');
    assert.equal((await txn('get', key)).get.kvs[0].value, 'edited', label);
    await click('Keys');
  }

  // Saving changes no byte, although a text area would change the line ends.
  for (const value of ['\xfe\xff\0', 'a\r\nb', 'a\r\nb\n', '{"a": [1, 2]}', '{"a":" "}', '\xef\xbb\xbf\nBOM']) {
    await txn('put', 'binary', value);
    await page.goto(`${members[0]}/#/edit?key=binary`);
    await click('Save');
    await see('Last changed');
    assert.equal((await request('GET', '/binary')).toString('latin1'), value);
  }

  // Indented, these brackets would take megabytes. The history compares only the shorter value as a whole.
  for (const depth of [30_000, 100_000]) {
    await txn('put', `nested-${depth}`, '['.repeat(depth) + ']'.repeat(depth));
    await page.goto(`${members[0]}/#/key?key=nested-${depth}`);
    await see(`nested-${depth}`);
    await page.locator('.diff').waitFor();
    assert.equal((await page.locator('pre').textContent()).length, 2 * depth);
    assert.equal(await page.locator('.diff > *').count(), 1);
  }

  // A stored value is neither a page nor a script on this origin.
  await request('PUT', '/page.html', PAGE);
  await request('PUT', '/script.js', 'alert(3)');
  const runs = await page.evaluate(() =>
    import('/script.js').then(
      () => true,
      () => false,
    ),
  );
  assert(!runs);
  assert(
    await page.evaluate(() => {
      try {
        document.body.innerHTML = '<b>';
      } catch {
        return true;
      }
    }),
  );
  await Promise.all([page.waitForEvent('download'), page.evaluate(() => void (location = '/v1/kv/page.html'))]);
  await page.evaluate(() => void (location = '/page.html'));
  await page.waitForURL('**/page.html');
  assert.equal(await page.locator('body').innerText(), PAGE);
  await page.goto(members[0]);

  // Another site may link to the console, which then works, but not to the data.
  const other = members[0].replace('127.0.0.1', 'localhost');
  await page.evaluate((url) => void (location = url), `${other}/ui/`);
  await see('The cluster is healthy');
  await page.evaluate((url) => void (location = url), `${members[0]}/v1/kv`);
  await page.waitForURL('**/v1/kv');
  assert(!(await page.locator('body').innerText()).includes('binary'));
}, /Failed to load module script|TrustedHTML|status of 40[34]/);
