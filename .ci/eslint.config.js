// The lints for all JavaScript files. scripts/check runs them from the root of the repository.

const js = require('@eslint/js');
const globals = require('globals');

const CONSOLE = 'crates/http/src/console/*.js';
const SITE = 'docs/**/*.js';

module.exports = [
  { ignores: ['docs/lab/recordings/'] },
  js.configs.recommended,
  { rules: { 'no-nested-ternary': 'error', 'no-unused-expressions': 'error' } },
  {
    files: [CONSOLE],
    languageOptions: { globals: globals.browser },
    rules: {
      // Keys and values are arbitrary bytes.
      'no-control-regex': 'off',
      // The console uses these names itself, so the browser's globals would hide a missing definition.
      'no-restricted-globals': ['error', 'confirm', 'event', 'length', 'name', 'parent', 'self', 'status', 'top'],
    },
  },
  { files: [SITE], languageOptions: { sourceType: 'script', globals: globals.browser } },
  { ignores: [CONSOLE, SITE], languageOptions: { sourceType: 'commonjs', globals: globals.node } },
  // These tests pass functions to the browser.
  { files: ['tests/{e2e/http/console,repo/site}/*.js'], languageOptions: { globals: globals.browser } },
];
