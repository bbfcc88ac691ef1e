// The data as a picture: each square is a key, `canvas/<column>,<row>`, and its shade (0 to 3) the value.

export const COLUMNS = 16;
export const ROWS = 8;
export const CELLS = COLUMNS * ROWS;

const DRAWN = [
  `................
   ..3....33....3..
   ..33..3333..33..
   ..332.3333.233..
   ..333333333333..
   ..313323323313..
   ..222222222222..
   ................`,
  `.......33.......
   .......333......
   .......3333..1..
   .......33333....
   .......3........
   ..333333333333..
   1..3333333333..1
   .11..111..111.1.`,
  `................
   ....33....33....
   ...3333..3333...
   ...3333333333...
   ....33333333....
   ......3333......
   .......33.......
   ................`,
  `................
   ..3...2333322...
   ..33.233333333..
   ..3333333333133.
   ..33333333333333
   ..33.2333333332.
   ..3...22332222..
   ................`,
  `......3333......
   .....333333.....
   ....33333333....
   ...3333333333...
   ....22222222....
   ....2.2222.2....
   ....2.2112.2....
   1111222112221111`,
];

/** What the simulated load paints, one after the other: a shade for each key, row by row. */
export const PICTURES = DRAWN.map((text) => Array.from(text.replace(/\s/g, "").replaceAll(".", "0"), Number));

export const keyOf = (cell) => `canvas/${cell % COLUMNS},${Math.floor(cell / COLUMNS)}`;

export function cellOf(key) {
  const found = /^canvas\/(\d+),(\d+)$/.exec(key);
  return found ? Number(found[1]) + COLUMNS * Number(found[2]) : -1;
}

/** A set of keys, as events tell it: hexadecimal digits, four keys each. */
export function packed(test) {
  let text = "";
  for (let i = 0; i < CELLS; i += 4) {
    text += ((test(i) ? 8 : 0) + (test(i + 1) ? 4 : 0) + (test(i + 2) ? 2 : 0) + (test(i + 3) ? 1 : 0)).toString(16);
  }
  return text;
}

export const has = (set, cell) => (parseInt(set[cell >> 2], 16) & (8 >> (cell & 3))) !== 0;

/** The shade that a click writes to a key: dark where it was light. */
export const otherShade = (tick, cell) => (tick.leads?.[cell] >= 2 ? 0 : 3);
