// Builds and updates elements. Strings always become text nodes, never markup.

const SVG_TAGS = new Set(['svg', 'g', 'circle', 'line', 'path', 'rect', 'text']);
const HANDLERS = ['onclick', 'onsubmit', 'oninput'];

/** Creates an element from a tag like `p.note`. Attributes and children that are false or null are left out. */
export function h(selector, attributes = {}, ...children) {
  const [tag, ...classes] = selector.split('.');
  const element = SVG_TAGS.has(tag)
    ? document.createElementNS('http://www.w3.org/2000/svg', tag)
    : document.createElement(tag);
  element.classList.add(...classes);
  for (const [name, value] of Object.entries(attributes)) {
    if (HANDLERS.includes(name)) element[name] = value;
    else if (isPresent(value)) element.setAttribute(name, value === true ? '' : value);
  }
  element.append(...nodes(children));
  return element;
}

const isPresent = (value) => value !== false && value != null;

function nodes(children) {
  const present = children.flat(Infinity).filter(isPresent);
  return present.map((child) => (child instanceof Node ? child : new Text(child)));
}

/** Replaces the children of `parent`. */
export function fill(parent, ...children) {
  parent.replaceChildren(...nodes(children));
}

/** Like `fill`, but reuses elements, so that focus, selection and animations survive an update. */
export function patch(parent, ...children) {
  const wanted = nodes(children);
  wanted.forEach((node, index) => {
    const old = parent.childNodes[index];
    if (!old) parent.append(node);
    else if (old.nodeName !== node.nodeName) old.replaceWith(node);
    else if (node instanceof Text) patchText(old, node);
    else patchElement(old, node);
  });
  while (parent.childNodes.length > wanted.length) parent.lastChild.remove();
}

function patchText(old, text) {
  // Assigning even the same text would clear the user's selection.
  if (old.data !== text.data) old.data = text.data;
}

function patchElement(old, element) {
  for (const name of old.getAttributeNames()) {
    if (!element.hasAttribute(name)) old.removeAttribute(name);
  }
  for (const { name, value } of element.attributes) {
    if (old.getAttribute(name) !== value) old.setAttribute(name, value);
  }
  for (const name of HANDLERS) old[name] = element[name];
  patch(old, ...element.childNodes);
}

/** Creates a message. `level` is ok, warning or error. */
export const notice = (level, ...content) => h(`div.notice.${level}`, {}, content);

/** Turns the parts of a text that are in backticks into code. */
export const withCode = (text) => text.split('`').map((part, index) => (index % 2 ? h('code', {}, part) : part));

export const button = (label, onclick, style = 'plain') => h(`button.${style}`, { type: 'button', onclick }, label);

/** Shows the outcome of a write in `parent`. If the user has left that view, it goes to the top of the page. */
export function showOutcome(parent, subject, message) {
  if (parent.isConnected || !message) return fill(parent, message);
  message.prepend(h('code', {}, subject), ': ');
  message.append(
    ' ',
    button('Dismiss', () => message.remove(), 'small'),
  );
  document.querySelector('#missed').append(message);
}

export const field = (label, control, hint) =>
  h('label.field', {}, h('span', {}, label), control, hint && h('small', {}, hint));

/** Creates a form that calls `submit`, and ignores further submissions until that has finished. */
export function form(selector, submit, ...children) {
  const element = h(selector, { onsubmit }, children);
  async function onsubmit(event) {
    event.preventDefault();
    if (element.hasAttribute('aria-busy')) return;
    element.setAttribute('aria-busy', 'true');
    try {
      await submit();
    } finally {
      element.removeAttribute('aria-busy');
    }
  }
  return element;
}

/** Creates a list of facts from an object. Facts that are false or null are left out. */
export function facts(values) {
  const present = Object.entries(values).filter(([, value]) => isPresent(value));
  return h(
    'dl.facts',
    {},
    present.map(([name, value]) => h('div', {}, h('dt', {}, name), h('dd', {}, value))),
  );
}

export function table(selector, columns, rows) {
  const head = h(
    'tr',
    {},
    columns.map((column) => h('th', { scope: 'col' }, column)),
  );
  return h(selector, {}, h('thead', {}, head), h('tbody', {}, rows));
}

/** Asks in a modal dialog. Resolves to whether the user has chosen `action`. */
export function confirm(title, text, action, style = 'danger') {
  const dialog = h(
    'dialog',
    { 'aria-label': title },
    h('h2', {}, title),
    h('p', {}, text),
    h(
      'div.actions',
      {},
      button('Cancel', () => dialog.close()),
      button(action, () => dialog.close('yes'), style),
    ),
  );
  document.body.append(dialog);
  dialog.showModal();
  return new Promise((resolve) =>
    dialog.addEventListener('close', () => {
      dialog.remove();
      resolve(dialog.returnValue === 'yes');
    }),
  );
}

/** Saves a file. Its type is always binary, so the browser never opens it as a page of this origin. */
export function download(name, content) {
  const href = URL.createObjectURL(new Blob([content], { type: 'application/octet-stream' }));
  h('a', { href, download: name }).click();
  setTimeout(() => URL.revokeObjectURL(href), 60_000);
}
