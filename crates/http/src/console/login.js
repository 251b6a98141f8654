// The login form.

import { ApiError } from './api.js';
import { button, field, fill, form, h, notice, patch } from './dom.js';
import { continueWithoutLogin, isAuthEnabled, logIn, logInWithCertificate } from './session.js';

const POLL_MS = 1000;

/**
 * Shows the form in `parent`, with an optional `reason`. Resolves once the user has logged in, or
 * an operator has turned authentication off.
 */
export function askForLogin(parent, reason) {
  return new Promise((resolve) => {
    const user = h('input', { autocomplete: 'username', autocapitalize: 'none', required: true });
    const password = h('input', { type: 'password', autocomplete: 'current-password', required: true });
    const result = h('div', { role: 'alert' });
    const finish = (login) => login.then(resolve, (error) => patch(result, notice('error', error.message)));
    function attempt(login) {
      fill(result);
      return finish(login);
    }
    async function followSetting() {
      if (!result.isConnected) return;
      try {
        if (!(await isAuthEnabled())) await finish(continueWithoutLogin());
      } catch (error) {
        // The banner or the next attempt reports a member that is down.
        if (!(error instanceof ApiError)) throw error;
      }
      setTimeout(followSetting, POLL_MS);
    }
    setTimeout(followSetting, POLL_MS);
    fill(
      parent,
      form(
        'form.card.login',
        () => attempt(logIn(user.value, password.value)),
        h('h1', {}, 'Log in'),
        reason && notice('warning', reason),
        !isSecureContext && notice('warning', 'This connection is not encrypted. Others may see your password.'),
        field('User', user),
        field('Password', password),
        result,
        h('button.primary', {}, 'Log in'),
        location.protocol === 'https:' && button('Use a client certificate', () => attempt(logInWithCertificate())),
        h(
          'details',
          {},
          h('summary', {}, 'No user yet?'),
          h('p.muted', {}, 'If the members have a secret, use it to create the first user:'),
          h('pre', { tabindex: 0 }, 'export RAFTKV_SECRET_FILE=secret\nraftkv user add admin\nraftkv user grant admin root'),
        ),
      ),
    );
    user.focus();
  });
}
