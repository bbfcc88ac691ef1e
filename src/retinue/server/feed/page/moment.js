// Which moment the page shows, and which write it follows. Every part of the page shows the cluster as it was then.
//
// While the page is live, the moment runs along with the cluster. Paused, it stands, and can be moved.

const BEHIND_MS = 90; // so far the page runs behind the cluster: what happens at its moment has been told by then
const HOLD_MS = 900; // so long a finished write stays before the next is followed
const RECENT_MS = 1500;
const JUMP_MS = 400;

export class Moment {
  live = true;
  write = null;
  tau = 0; // so long the followed write is under way
  slow = 1;
  answeredAt = null; // on the clock of `performance`
  #ahead = null;
  #askedAt = null; // when `stopAtAnswer` was called, on the clock of the cluster

  /** `still` says whether nothing may move. */
  constructor(history, latencies, still) {
    Object.assign(this, { history, latencies, still, behind: BEHIND_MS });
  }

  /** A tick has arrived. The quickest one says how far the cluster's clock is ahead of ours, until that clock jumps. */
  heard(tick) {
    const ahead = tick.t - performance.now();
    const before = this.#ahead ?? ahead;
    this.#ahead = ahead > before || before - ahead > JUMP_MS ? ahead : before + (ahead - before) * 0.02;
  }

  get tick() { return this.history.at(this.now ?? Infinity); }

  /** Called with each frame. */
  run(wall) {
    if (!this.live) return;
    this.now = performance.now() + this.#ahead - this.behind;
    const { axis } = this.latencies;
    this.slow = !axis || axis >= 400 ? 1 : Math.round(1000 / axis); // short writes are shown slowed down
    this.#choose(wall);
    if (!this.write) return;
    this.tau = this.slow === 1 ? this.now - this.write.t : (wall - this.began) / this.slow;
    if (this.tau > axis && (this.write.took ?? Infinity) > this.tau) this.tau = this.now - this.write.t; // a long wait is not slowed down
    if (this.still()) this.tau = this.end(this.write);
    if (this.write.took === null || this.tau < this.write.took) return;
    this.answeredAt ??= wall;
    if (this.stopping) this.#stop();
  }

  /** When all that is known of a write is over, or past the end of the axis. */
  end({ took, acked, drawn }) {
    return Math.min(Math.max(took ?? 0, ...Object.values(acked), ...Object.values(drawn)), this.latencies.axis ?? 1000);
  }

  play() {
    if (!this.live) Object.assign(this, { live: true, write: null });
  }

  pause() {
    this.live = false;
  }

  /** Follow the next write of this page up to its answer, and stand still there. */
  stopAtAnswer() {
    Object.assign(this, { live: true, write: null });
    this.#askedAt = this.history.last.t - 1; // a write may begin in the moment of a tick
    return new Promise((stopped) => (this.stopping = stopped));
  }

  /** One acknowledgement further, or back. Past the ends, the next write that begins later or was over before: writes
   * overlap, and time must not turn round under one's feet. */
  step(direction) {
    this.pause();
    this.write ??= this.history.writes.at(-1);
    if (!this.write) return;
    const moments = [0, ...Object.values(this.write.acked).sort((a, b) => a - b)];
    const next = direction > 0 ? moments.find((t) => t > this.tau + 0.01) : moments.findLast((t) => t < this.tau - 0.01);
    if (next !== undefined) return this.#show(this.write, next);
    const { writes } = this.history;
    const later = writes.find((write) => write.t > this.now);
    const earlier = writes.findLast((write) => write.t + this.end(write) < this.now);
    const other = direction > 0 ? later : earlier;
    if (other) this.#show(other, direction > 0 ? 0 : this.end(other));
  }

  jump(t) {
    this.pause();
    const write = this.history.between(t - 5000, t).at(-1);
    this.now = t;
    Object.assign(this, { write: write ?? null, tau: write ? t - write.t : 0, answeredAt: -Infinity });
  }

  #show(write, tau) {
    Object.assign(this, { write, tau, now: write.t + tau, answeredAt: -Infinity });
  }

  #choose(wall) {
    const over = !this.write || this.tau > this.end(this.write) + HOLD_MS / this.slow;
    // A busy browser leaves out frames, but no write of the person in front of it.
    const from = this.stopping ? this.#askedAt : this.now - RECENT_MS;
    const recent = this.history.between(Math.max(this.write?.t ?? 0, from), this.now);
    const begun = recent.filter((write) => (this.still() ? write.took !== null : write.mine || write.t > this.now - 160 * this.slow));
    const next = begun.findLast((write) => write.mine) ?? begun.at(-1);
    if (!next || !(over || (next.mine && !this.stopping)) || (this.stopping && !next.mine)) return;
    Object.assign(this, { write: next, began: wall, answeredAt: null });
  }

  #stop() {
    this.#show(this.write, this.write.took);
    this.pause();
    this.stopping(true);
    this.stopping = null;
  }
}
