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

/**
 * Runs an `update` that may shift the rows in `parent`. The keyboard focus follows the link with the
 * same target, or the button with the same `data-target`.
 */
export async function keepFocus(parent, update) {
  const targetOf = (element) => element.href ?? element.dataset.target;
  const focused = parent.querySelector(':is(a, [data-target]):focus');
  const target = focused && targetOf(focused);
  await update();
  if (!focused) return;
  const hasUserMovedOn = ![focused, document.body].includes(document.activeElement);
  const isUnchanged = focused.isConnected && targetOf(focused) === target;
  if (hasUserMovedOn || isUnchanged) return;
  focused.blur();
  const candidates = [...parent.querySelectorAll('a, [data-target]')];
  candidates.find((element) => targetOf(element) === target)?.focus({ preventScroll: true });
}

/** Turns the parts of a text that are in backticks into code. */
export const withCode = (text) => text.split(/`([^`]+)`/).map((part, index) => (index % 2 ? h('code', {}, part) : part));

/** Creates a message. `level` is ok, warning or error. Its strings may quote commands in backticks. */
export const notice = (level, ...content) =>
  h(`div.notice.${level}`, {}, content.map((part) => (typeof part === 'string' ? withCode(part) : part)));

export const button = (label, onclick, style = 'plain') => h(`button.${style}`, { type: 'button', onclick }, label);

/** Returns a click handler that ignores the second click of a double click. */
export const singleClick = (action) => (click) => click.detail > 1 || action();

const missed = document.querySelector('#missed');

/** Shows a message at the top of the page, in all views, until the user dismisses it. */
export function showMissed(subject, message) {
  message.prepend(h('code', {}, subject), ': ');
  message.append(
    ' ',
    button('Dismiss', () => message.remove(), 'small'),
  );
  missed.append(message);
}

/** Shows the outcome of a write in `parent`. If the user has left that view, it goes to the top of the page. */
export function showOutcome(parent, subject, message) {
  if (parent.isConnected || !message) fill(parent, message);
  else showMissed(subject, message);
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
    h('div.question', {}, typeof text === 'string' ? withCode(text) : text),
    h(
      'div.actions',
      {},
      button('Cancel', () => dialog.close()),
      button(action, singleClick(() => dialog.close('yes')), style),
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
