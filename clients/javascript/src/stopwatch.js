'use strict';

/**
 * Returns a function that tells how many milliseconds have passed for the cluster.
 *
 * The monotonic clock stands still while the machine is suspended, and the system clock can be set
 * back, so the one that has advanced further counts.
 */
function stopwatch() {
  const [monotonic, system] = [performance.now(), Date.now()];
  return () => Math.max(performance.now() - monotonic, Date.now() - system);
}

module.exports = { stopwatch };
