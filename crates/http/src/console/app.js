// Starts the console, and shows the view that the URL names, such as `#/keys?prefix=user/`.

import * as api from './api.js';
import { fromQuery } from './bytes.js';
import { changesView } from './changes.js';
import { sample } from './charts.js';
import { clientsView } from './clients.js';
import { clusterView } from './cluster.js';
import { explainFaults } from './demo.js';
import { button, confirm, fill, h, notice, patch } from './dom.js';
import { editKeyView, hasUnsavedEdit, newKeyView } from './editor.js';
import { list } from './format.js';
import { keyView } from './key.js';
import { keysView } from './keys.js';
import { leasesView, leaseView } from './leases.js';
import { askForLogin } from './login.js';
import { maskView } from './mask.js';
import { monitor, poll } from './monitor.js';
import { logOut, refreshSession, resume, session, takeLogoutWarning } from './session.js';
import { resumeUndo } from './undo.js';
import { usersView } from './users.js';

const RETRY_MS = 1000;
const SESSION_POLL_MS = 2000;
// The server does not say which it is, so that a stolen token reveals nothing about its user.
const LOGIN_ENDED = 'Your login is no longer valid: it has expired, the password has changed, or the user was deleted.';

// Each view has its tab, and a function from its parameters to its element. The function also gets
// a signal that aborts when the user leaves.
const VIEWS = new Map([
  ['', ['Cluster', clusterView]],
  ['keys', ['Keys', keysView]],
  ['key', ['Keys', keyView]],
  ['edit', ['Keys', editKeyView]],
  ['new', ['Keys', newKeyView]],
  ['changes', ['Changes', changesView]],
  ['leases', ['Leases', leasesView]],
  ['lease', ['Leases', leaseView]],
  ['clients', ['Clients', clientsView]],
  ['users', ['Users', usersView]],
]);
const TABS = {
  Cluster: '#/',
  Keys: '#/keys',
  Changes: '#/changes',
  Leases: '#/leases',
  Clients: '#/clients',
  Users: '#/users',
};

const nav = document.querySelector('header nav');
const account = document.querySelector('#account');
const main = document.querySelector('main');
const banner = document.querySelector('#banner');
const login = document.querySelector('#login');
const view = document.querySelector('#view');
/** Aborts when the user leaves the current view. It is null before the first view. */
let leave = null;

function route() {
  const [, name = '', query = ''] = location.hash.match(/^#\/(\w*)\??(.*)/) ?? [];
  const [tab, create] = VIEWS.get(name) ?? VIEWS.get('');
  leave?.abort();
  document.querySelector('dialog')?.close();
  leave = new AbortController();
  document.title = `${tab} · raftkv`;
  patch(
    nav,
    Object.entries(TABS).map(([label, href]) => h('a', { href, 'aria-current': label === tab && 'page' }, label)),
  );
  const parameters = fromQuery(query);
  maskView(parameters.key);
  fill(view, create(parameters, leave.signal));
}

function connectionLevel() {
  if (!monitor.isConnected) return 'error';
  return monitor.isStale ? 'warning' : 'ok';
}

function renderFrame() {
  const self = monitor.cluster?.self;
  patch(
    account,
    h(`span.connection.${connectionLevel()}`, {}, self?.name),
    session.user && [h('span.muted', { title: session.user }, session.user), button('Log out', onLogOut, 'small')],
  );
  patch(banner, outageBanner());
}

function outageBanner() {
  if (monitor.isConnected && monitor.isDenied) {
    return monitor.isStale ? outage('is not ready.', 'It may have no quorum. You can still log in.') : null;
  }
  if (monitor.isConnected && monitor.cluster.hasQuorum) return null;
  if (monitor.isDemo) return demoOutage();
  return monitor.isConnected ? withoutQuorum() : disconnected();
}

/** The demo already serves the page through its healthiest member, so this links to no other. */
function demoOutage() {
  if (monitor.faults.length === 0) return notice('error', 'Waiting for the demo. What you see may be stale.');
  // The cluster view has the same text in its summary.
  if (view.querySelector('.health')) return null;
  const { summary, advice } = explainFaults(monitor);
  return notice('error', h('strong', {}, summary), ' ', advice);
}

const disconnected = () => outage('does not respond.', 'What you see is stale. Reconnecting…');

const withoutQuorum = () =>
  outage(monitor.cluster.isIsolated ? 'cannot reach any other member.' : 'has no quorum.', 'The others may still be working.');

/** Says what is wrong with this member, and points to the others. */
function outage(problem, advice) {
  const { self, members = [] } = monitor.cluster ?? {};
  const others = members.filter((member) => member !== self && member.clientUrl);
  return notice(
    'error',
    h(
      'div.row',
      {},
      h('span.grow', {}, h('strong', {}, `${self?.name ?? 'This member'} ${problem}`), ` ${advice}`),
      others.length > 0 &&
        (canOpenClientUrls(self)
          ? ['Open another member:', others.map(memberLink)]
          : `Connect to another member as you did to this one: ${list(others.map(({ name }) => name))}.`),
    ),
  );
}

/**
 * Returns whether a browser that has opened this page can open the advertised URLs, too. A page
 * without TLS may have come through `--listen-plain` or a tunnel, while those URLs require TLS.
 */
function canOpenClientUrls({ clientUrl, hasSecret }) {
  if (location.protocol === 'https:') return true;
  return !hasSecret && URL.canParse(clientUrl) && new URL(clientUrl).port === location.port;
}

/** Links to the same view on another member. */
function memberLink({ name, clientUrl }) {
  // Members advertise http:// even if their port also has TLS.
  const scheme = clientUrl.startsWith('https:') ? 'https:' : location.protocol;
  return h('a.button.small', { href: `${scheme}//${new URL(clientUrl).host}/${location.hash}` }, name);
}

/** Refreshes the session once, and then keeps refreshing it, because an operator may change the roles. */
async function followSession() {
  await refreshSession();
  setTimeout(followSession, SESSION_POLL_MS);
}

/** Hides the view during a login, so that an unsaved edit survives if the same user returns. */
async function logIn(reason) {
  const { user } = session;
  view.hidden = true;
  document.querySelector('dialog')?.close();
  await askForLogin(login, reason);
  // Another user must neither see this view, nor send the requests that wait. The promise never
  // resolves, so nothing continues until the page has reloaded. Without authentication, there is no user.
  if (leave && session.user !== null && session.user !== user) await new Promise(() => location.reload());
  fill(login);
  view.hidden = false;
  main.focus();
}

const confirmDiscard = () => confirm('Discard your changes?', 'This edit is not saved.', 'Discard');

async function onLogOut() {
  if (hasUnsavedEdit() && !(await confirmDiscard())) return;
  // Without a quorum, the attempt to revoke the token takes seconds.
  fill(document.body, h('main', {}, h('p.empty', { role: 'status' }, 'Logging out…')));
  await logOut();
}

async function onNavigation({ oldURL, newURL }) {
  if (hasUnsavedEdit()) {
    // The browser has already navigated, so the editor's URL returns until the user has decided.
    // After Back, replacing the URL would overwrite the previous page in the history.
    history.pushState(null, '', oldURL);
    if (!(await confirmDiscard())) return;
    history.replaceState(null, '', newURL);
  }
  route();
  // Keyboard users continue in the new view, unless they are moving through the tabs.
  if (!nav.contains(document.activeElement)) main.focus({ preventScroll: true });
  scrollTo(0, 0);
}

async function start() {
  let isLoggedIn;
  try {
    isLoggedIn = await resume();
  } catch (error) {
    patch(banner, notice('error', error.message, ' Retrying…'));
    return setTimeout(start, RETRY_MS);
  }
  fill(banner);
  api.onUnauthenticated(() => logIn(session.hasLogin ? LOGIN_ENDED : 'This cluster now requires a login.'));
  if (!isLoggedIn) await logIn(takeLogoutWarning());
  monitor.addEventListener('update', renderFrame);
  await Promise.all([poll(), sample(), followSession()]);
  // The editor does not depend on the permissions.
  session.addEventListener('change', () => hasUnsavedEdit() || route());
  addEventListener('beforeunload', (event) => hasUnsavedEdit() && !view.hidden && event.preventDefault());
  addEventListener('hashchange', onNavigation);
  route();
  resumeUndo();
}

start();
