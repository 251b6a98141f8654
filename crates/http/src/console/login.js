// The login form.

import { button, field, fill, form, h, notice } from './dom.js';
import { logIn, logInWithCertificate } from './session.js';

/** Shows the form in `parent`, with an optional `reason`, and resolves once the user has logged in. */
export function askForLogin(parent, reason) {
  return new Promise((resolve) => {
    const user = h('input', { autocomplete: 'username', autocapitalize: 'none', required: true });
    const password = h('input', { type: 'password', autocomplete: 'current-password', required: true });
    const result = h('div', { role: 'alert' });
    const attempt = (login) => login.then(resolve, (error) => fill(result, notice('error', error.message)));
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
        h('p.muted', {}, 'No user yet? Create one with the cluster secret:'),
        h('pre', {}, 'export RAFTKV_SECRET_FILE=secret\nraftkv user add admin\nraftkv user grant admin root'),
      ),
    );
    user.focus();
  });
}
