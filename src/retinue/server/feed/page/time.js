// Virtual time: what happens when. A thousand writes a second have some ten thousand moments ahead of them, so each
// moment lies in the list of its millisecond.

export class VirtualTime {
  #moments = new Map();

  constructor(now) {
    this.now = this.until = now;
    this.next = Math.floor(now); // the first millisecond that is not over
  }

  /** Let `happen` be called after this time, in milliseconds. */
  after(ms, happen) {
    const at = this.now + ms;
    const millisecond = Math.floor(at);
    if (!this.#moments.has(millisecond)) this.#moments.set(millisecond, []);
    this.#moments.get(millisecond).push({ at, happen });
  }

  /** Let this time pass, in milliseconds. */
  advance(ms) {
    this.until += ms;
    for (; this.next < Math.floor(this.until); this.next++) {
      for (const { at, happen } of this.#moments.get(this.next)?.sort((a, b) => a.at - b.at) ?? []) {
        this.now = at;
        happen();
      }
      this.#moments.delete(this.next);
    }
    this.now = this.until;
  }
}
