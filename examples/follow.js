// Keeps a local copy of the keys with a prefix, and calls `publish` with it after each transaction.
//
// It needs `node --experimental-eventsource`, and the members' client URLs in RAFTKV_ENDPOINTS.
// Step 4 of docs/tutorial.md explains the same function in Python.

/* global EventSource */

function follow(prefix, publish, keys = new Map(), lastId = '', attempt = 0) {
  const members = process.env.RAFTKV_ENDPOINTS.split(',');
  const member = members[attempt % members.length];
  const source = new EventSource(`${member}/v1/watch?prefix=${prefix}&initial&last_event_id=${lastId}`);
  const failOver = () => { source.close(); follow(prefix, publish, keys, lastId, attempt + 1); };
  let timer = setTimeout(failOver, 25_000); // a healthy member is never silent for that long
  const on = (name, apply) => source.addEventListener(name, (event) => {
    timer.refresh();
    lastId = event.lastEventId;
    apply(JSON.parse(event.data));
  });
  on('reset', () => keys.clear());
  on('put', ({ key, value }) => keys.set(key, value));
  on('delete', ({ key }) => keys.delete(key));
  on('progress', () => publish(new Map(keys)));
  source.onerror = () => { console.warn(`lost ${member}`); clearTimeout(timer); timer = setTimeout(failOver, 100); };
}

module.exports = { follow };
