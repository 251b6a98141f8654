// Compares two texts line by line.

// The table of common lines grows with the product of both lengths.
const CELLS_MAX = 1_000_000;

/** Returns each line with its sign: `-` if only `before` has it, `+` if only `after` has it, or else a space. */
export function diffLines(before, after) {
  const [old, next] = [before, after].map((text) => (text === null ? [] : text.split('\n')));
  if (old.length * next.length > CELLS_MAX) {
    return [...old.map((line) => ['-', line]), ...next.map((line) => ['+', line])];
  }
  // common[i][j] is the length of the longest common subsequence of the lines from i and from j on.
  const common = Array.from({ length: old.length + 1 }, () => new Uint32Array(next.length + 1));
  for (let i = old.length - 1; i >= 0; i--) {
    for (let j = next.length - 1; j >= 0; j--) {
      common[i][j] = old[i] === next[j] ? common[i + 1][j + 1] + 1 : Math.max(common[i + 1][j], common[i][j + 1]);
    }
  }

  const lines = [];
  let i = 0;
  let j = 0;
  while (i < old.length || j < next.length) {
    const isRemoved = j === next.length || (i < old.length && common[i + 1][j] >= common[i][j + 1]);
    if (old[i] === next[j]) {
      lines.push([' ', old[i]]);
      i++;
      j++;
    } else if (isRemoved) {
      lines.push(['-', old[i]]);
      i++;
    } else {
      lines.push(['+', next[j]]);
      j++;
    }
  }
  return lines;
}
