// The card that shows what uses the memory of the member that serves this page.

import { facts, h } from './dom.js';
import { size } from './format.js';

// The counters of the kernel are not exact.
const OTHERS_BYTES_MIN = 1 << 20;

export function memory({ status: { memory }, self }) {
  // An embedded member does not measure its memory.
  if (!memory) return null;
  return h(
    'section.card.memory',
    {},
    h('h2', {}, `Memory of ${self.name}`, h('span.muted', {}, `${size(memory.used_bytes)} of ${size(memory.limit_bytes)}`)),
    facts({
      Store: size(memory.store_bytes),
      History: size(memory.history_bytes),
      Log: size(memory.log_bytes),
      Clients: size(memory.clients_bytes),
      Overhead: size(memory.overhead_bytes),
      'Other processes': memory.others_bytes >= OTHERS_BYTES_MIN && size(memory.others_bytes),
    }),
  );
}
