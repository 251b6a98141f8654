// A hostile page has pointed its own host name at the member, and tries to read and write a key.

const { assert, members, request, story } = require('./browser');

const rebound = `http://evil.example:${new URL(members[0]).port}`;
const put = JSON.stringify({ key: btoa('key'), value: btoa('evil'), ignored: '=' });

/** Sends a request from the page in one of the ways that a browser offers. */
function send({ way, url, body, referrerPolicy }) {
  document.head.innerHTML = `<meta name="referrer" content="${referrerPolicy}">`;
  if (way === 'beacon') {
    navigator.sendBeacon(url, body);
  } else if (way === 'form') {
    document.body.innerHTML = '<iframe name="f"></iframe><form method="post" enctype="text/plain" target="f"><input>';
    const [form] = document.forms;
    // The browser joins the name and the value with `=`.
    const at = body.lastIndexOf('=');
    Object.assign(form.elements[0], { name: body.slice(0, at), value: body.slice(at + 1) });
    Object.assign(form, { action: url }).submit();
  } else {
    fetch(url, { method: body ? 'POST' : 'GET', body, mode: way, headers: { Origin: '' } });
  }
}

story(async ({ page }) => {
  await request('PUT', '/key', 'secret');
  // This document has the page's origin, and no content security policy.
  assert.equal((await page.goto(`${rebound}/version`)).status(), 200);

  let attempts = 0;
  async function isRejected(attempt) {
    const url = `${attempt.url}?${attempts++}`;
    const [response] = await Promise.all([page.waitForResponse(url), page.evaluate(send, { ...attempt, url })]);
    assert([403, 421].includes(response.status()), `${JSON.stringify(attempt)}: ${response.status()}`);
  }
  for (const referrerPolicy of ['origin', 'no-referrer']) {
    for (const way of ['cors', 'same-origin', 'no-cors', 'beacon', 'form']) {
      for (const path of ['/v3/kv/put', '/v3/kv/range']) {
        await isRejected({ way, url: rebound + path, body: put, referrerPolicy });
      }
    }
    for (const path of ['/key', '/v1/kv/key', '/v3/kv/range', '/status', '/metrics']) {
      await isRejected({ way: 'cors', url: rebound + path, referrerPolicy });
    }
    await isRejected({ way: 'form', url: `${members[0]}/v3/kv/put`, body: put, referrerPolicy });
  }
  assert.equal(String(await request('GET', '/key')), 'secret');
}, /status of (403|421)/);
