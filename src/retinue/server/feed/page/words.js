// Words for names, numbers and states.

/** "follower3" as people say it, also within a sentence. */
export const spoken = (text) => text.replace(/follower(\d)/g, "follower $1");

/** The name of a node that does not lead. */
export const follower = (name) => (name === "leader" ? "old leader" : spoken(name));

export const NUMBER = ["none", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
export const ORDINAL = ["", "fastest", "second", "third", "fourth", "fifth", "sixth", "seventh", "eighth", "ninth"];

export const grouped = (count) => Math.round(count).toLocaleString("en");

export const STATES = { down: "down", starting: "starting", quarantined: "quarantined", paused: "hangs", cut: "cut off", unreachable: "unreachable", unknown: "unknown" };

export const TROUBLES = { no_leader: "nobody leads", too_few_followers: "too few followers" };

/** The state of a follower that has not acknowledged the newest value of this number of keys; `null` if that is unknown. */
export function stateOf(node, old) {
  if (node.state !== "up") return STATES[node.state] + (old ? `, \u2264${old} old` : "");
  if (old === null) return "running";
  return old ? `${old} ${old === 1 ? "key" : "keys"} old` : "same picture";
}

export const capital = (text) => text[0].toUpperCase() + text.slice(1);
