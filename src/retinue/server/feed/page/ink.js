// Canvases: their size in real pixels, the colours of the style sheet, hatching, text.

const NAMES = ["paper", "ink", "quiet", "line", "blue", "wash", "amber", "amber-ink", "red", "you"];

export const ink = {};
const hatches = new Map();

/** Read the colours again: after a change of theme. */
export function readInk() {
  const style = getComputedStyle(document.documentElement);
  for (const name of NAMES) ink[name] = style.getPropertyValue(`--${name}`).trim();
  ink.shades = [0, 1, 2, 3].map((i) => style.getPropertyValue(`--shade-${i}`).trim());
  ink.font = getComputedStyle(document.body).fontFamily;
  hatches.clear();
}

export class Sheet {
  /** `redraw` is called when the size has changed, which empties a canvas. */
  constructor(canvas, redraw) {
    this.canvas = canvas;
    this.redraw = redraw;
    this.pen = canvas.getContext("2d");
    this.width = this.height = 0;
    new ResizeObserver(() => this.fit()).observe(canvas);
    this.fit();
  }

  fit() {
    const { clientWidth: width, clientHeight: height } = this.canvas;
    const ratio = window.devicePixelRatio || 1;
    this.rem = parseFloat(getComputedStyle(document.documentElement).fontSize);
    if (width === this.width && height === this.height && ratio === this.ratio) return;
    Object.assign(this, { width, height, ratio });
    this.canvas.width = Math.round(width * ratio);
    this.canvas.height = Math.round(height * ratio);
    this.redraw();
  }

  clear() {
    this.pen.setTransform(this.ratio, 0, 0, this.ratio, 0, 0);
    this.pen.clearRect(0, 0, this.width, this.height);
    return this.pen;
  }
}

/** Amber stripes: what is older than at the leader. Stripes, so that no colour vision is needed. */
export function hatch(pen, step = 6) {
  if (!hatches.has(step)) {
    const tile = document.createElement("canvas");
    tile.width = tile.height = step;
    const brush = tile.getContext("2d");
    brush.strokeStyle = ink.amber;
    brush.lineWidth = step / 2.6;
    brush.beginPath();
    for (const shift of [-step, 0, step]) {
      brush.moveTo(shift - 1, step + 1);
      brush.lineTo(shift + step + 1, -1);
    }
    brush.stroke();
    hatches.set(step, pen.createPattern(tile, "repeat"));
  }
  return hatches.get(step);
}

export function line(pen, points, colour, width, dash = []) {
  pen.beginPath();
  for (const [x, y] of points) pen.lineTo(x, y);
  pen.strokeStyle = colour;
  pen.lineWidth = width;
  pen.setLineDash(dash);
  pen.stroke();
  pen.setLineDash([]);
}

export function widthOf(pen, text, { size, weight = 400 }) {
  pen.font = `${weight} ${size}px ${ink.font}`;
  return pen.measureText(text).width;
}

/** Text with a halo of the paper, so that it can be read over lines. With `most` it stays between 0 and there. */
export function say(pen, text, x, y, { size, colour = ink.ink, weight = 400, align = "left", halo = true, most = 0 }) {
  const width = widthOf(pen, text, { size, weight });
  let begin = x - width * { left: 0, center: 0.5, right: 1 }[align];
  if (most) begin = Math.max(0, Math.min(begin, most - width));
  pen.textAlign = "left";
  pen.textBaseline = "middle";
  if (halo) {
    pen.lineJoin = "round";
    pen.lineWidth = size / 3;
    pen.strokeStyle = ink.paper;
    pen.strokeText(text, begin, y);
  }
  pen.fillStyle = colour;
  pen.fillText(text, begin, y);
}

/** Milliseconds as they are read: no more digits than matter. */
export const ms = (value) => (value >= 10 || value === 0 ? `${Math.round(value)}` : value.toFixed(value < 1 ? 2 : 1));
