// Words for names, numbers and states.

/** "follower3" as people say it, also within a sentence. */
export const spoken = (text) => text.replace(/follower(\d)/g, "follower $1");

export const NUMBER = ["none", "one", "two", "three", "four", "five", "six", "seven", "eight", "nine"];
export const ORDINAL = ["", "fastest", "second", "third", "fourth", "fifth", "sixth", "seventh", "eighth", "ninth"];

export const grouped = (count) => Math.round(count).toLocaleString("en");

const STATES = { down: "killed", starting: "starting", quarantined: "another past", paused: "hangs", cut: "cut off" };

/** The state of a follower that lacks the newest value of this number of keys. */
export function stateOf(node, old) {
  if (node.state === "up") return old ? `${old} ${old === 1 ? "key" : "keys"} old` : "same picture";
  const lacks = old && node.state !== "starting" && node.state !== "quarantined";
  return STATES[node.state] + (lacks ? `, ${old} old` : "");
}

/** Why nothing can be saved at this moment; empty if it can. */
export function troubleOf(tick, latencies) {
  const leader = tick.nodes.find((node) => node.name === tick.leader);
  if (leader.state !== "up") return "nobody leads";
  return latencies.possible ? "" : "too few followers";
}

export const capital = (text) => text[0].toUpperCase() + text.slice(1);
