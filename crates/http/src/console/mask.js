// Hides values from people who see the screen.
//
// A view renders each value together with its placeholder, and the style sheet displays one of them.
// So hiding takes effect at once, even in a paused feed, an unsaved edit or an outage.

import { button, h } from './dom.js';

const STORAGE_KEY = 'raftkv-hide-values';

const toggle = document.querySelector('#mask');
/** Returns the saved setting. Reveal unmasks one view without changing it. */
const isHiding = () => localStorage.getItem(STORAGE_KEY) !== null;
/** The key that the current view is about, if any. */
let viewedKey;

/** Wraps a value in a line or a table cell. */
export const masked = (...content) => [
  h('span.mask.muted', { role: 'img', 'aria-label': 'Hidden' }),
  h('span.maskable', {}, content),
];

/** Wraps a block that contains a value. Its placeholder has a button that reveals the view's values. */
export const revealable = (...content) => [
  h('p.mask', {}, h('span.muted', {}, 'The value is hidden. '), button('Reveal', reveal, 'small')),
  h('div.maskable', {}, content),
];

function reveal({ target }) {
  setMasked(false);
  target.parentNode.nextSibling.querySelector('[tabindex], textarea')?.focus();
}

/** Hides revealed values again, unless the next view is about the same key. */
export function maskView(key) {
  if (!key || key !== viewedKey) setMasked(isHiding());
  viewedKey = key;
}

function setMasked(isMasked) {
  document.body.classList.toggle('masked', isMasked);
  toggle.textContent = isMasked ? 'Show values' : 'Hide values';
  toggle.hidden = false;
}

toggle.onclick = () => {
  if (document.body.classList.contains('masked')) localStorage.removeItem(STORAGE_KEY);
  else localStorage.setItem(STORAGE_KEY, 'true');
  setMasked(isHiding());
};
// Another tab has changed the setting.
addEventListener('storage', () => setMasked(isHiding()));
