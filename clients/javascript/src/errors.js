'use strict';

class RaftkvError extends Error {
  name = 'RaftkvError';
  /** @type {'not_applied' | 'unknown'} */
  outcome = 'not_applied';

  /** @param {string} message @param {string} [code] @param {number} [status] */
  constructor(message, code = 'rejected', status = undefined) {
    super(message);
    this.code = code;
    this.status = status;
  }
}

class Unavailable extends RaftkvError {
  name = 'Unavailable';
}

function closed() {
  return new RaftkvError('the client is closed', 'closed');
}

/** @param {unknown} error @param {string} code */
function hasCode(error, code) {
  return error instanceof RaftkvError && error.code === code;
}

module.exports = { RaftkvError, Unavailable, closed, hasCode };
