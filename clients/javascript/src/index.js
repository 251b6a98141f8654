'use strict';

const { Client } = require('./client.js');
const { RaftkvError, Unavailable } = require('./errors.js');
const { toBuffer } = require('./text.js');

/** @satisfies {typeof import('./index.js')} */
module.exports = { Client, RaftkvError, Unavailable, toBuffer };
