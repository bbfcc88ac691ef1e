// Six stories, five minutes. Whoever guesses before looking remembers the answer (Kim, Reinecke, Hullman 2017), so most
// of them ask first, on the axis where the answer will appear.
//
// Each story begins on a new cluster, to which `prepare` is sent. Its reader may do only what it `allows`.
//
// A step has a `text`, or a function that makes it of the answer to the step before and the newest tick, and one of
//   next                 go on
//   act, run             do it, and go on with what the cluster answered; with `next` as well, stay here
//   ask: "ms", requests  a flag on the axis; then change the rules, measure, and say `reveal(guess, truth)`
//   ask: [...]           a choice; then `run`, which returns the place of the right one, and say `reveal(right)`
// `measures` is the quorum and the number of followers that a measurement is about. `enter` is called when the step
// opens, but not waited for. Lists of requests may be functions of the cluster.

import { bringBack, burn, config, fill, force, killThird, killing, load, mend, nextLeader, paintSome, stopAtAnswer, whyNobodyLeads } from "./acts.js";
import { rich } from "./rich.js";
import { NUMBER, capital, spoken } from "./words.js";

const PLAIN = { min_delay_ms: 0, max_delay_ms: 1000, delay_distribution: "uniform", links: null };
const OCEAN = { min_delay_ms: 800, max_delay_ms: 1000, links: { follower1: { min_ms: 5, max_ms: 20 } } };
const overseas = (write_quorum) => config({ ...OCEAN, write_quorum });

/** With these most stories begin, and free play. */
export const FIRST_RULES = config({ ...PLAIN, write_quorum: 3 });

const said = (guess, truth) => `You said ${guess}${Math.abs(guess - truth) < 40 ? ": well guessed" : ""}.`;

export const STORIES = [
  {
    title: "Copies",
    prepare: [FIRST_RULES],
    allows: ["write"],
    steps: [
      { text: rich`Each square is a key, its shade the value. _Paint on the leader_, and five followers copy what you write.`,
        enter: fill, point: "leader-picture", act: "Paint for me", run: paintSome, next: "Next" },
      { text: rich`Every copy takes its own time, here up to a second. Half squares are old. *So when may the leader tell a client “saved”?* Textbook term: *acknowledgement*.`,
        next: "Next" },
    ],
  },
  {
    title: "The fastest",
    prepare: [FIRST_RULES, load(100)],
    steps: [
      { text: rich`Let *one of five* be enough. A copy takes 500 ms on average. Within how many ms are half of the clients answered? _Drag the flag._`,
        ask: "ms", start: 500, requests: [config({ write_quorum: 1 })], measures: [1, 5],
        reveal: (guess, truth) => rich`${said(guess, truth)} It is *${truth} ms*: of five copies, one is nearly always early. Textbook term for “one of five”: *write quorum*.` },
    ],
  },
  {
    title: "The slowest",
    prepare: [config({ ...PLAIN, write_quorum: 1 }), load(100)],
    steps: [
      { text: rich`Careful people want *all five* to have it first. Where does the middle go? _Drag the flag._`,
        ask: "ms", start: 500, requests: [config({ write_quorum: 5 })], measures: [5, 5],
        reveal: (guess, truth) => rich`${said(guess, truth)} It is *${truth} ms*: of five copies, one is nearly always late. The last follower is the expensive one. Textbook term: a *write quorum* of all.` },
    ],
  },
  {
    title: "Who waits",
    prepare: [load(0), config({ ...PLAIN, write_quorum: 1 })],
    steps: [
      { text: rich`One of five again. A client has just been told “saved”. _How many followers still have the old value?_`,
        ask: ["none", "1", "2", "3", "4"], run: stopAtAnswer,
        reveal: (old) => rich`*${capital(NUMBER[old])}*${old < 4 ? ", because copies arrived together; mostly four" : ""}. The page stands still: whoever reads there sees the past. A quorum only *decides who waits, the writer or the readers.* Textbook term: *replication lag*.` },
    ],
  },
  {
    title: "Slack",
    prepare: [FIRST_RULES, load(100)],
    steps: [
      { text: rich`Three of five: half of the clients are answered within 500 ms. Now *two followers are killed*. Writes go on. And the 500 ms? _Drag the flag._`,
        ask: "ms", start: 500, requests: (cluster) => killing(cluster, 2, 4), measures: [3, 3],
        reveal: (guess, truth) => rich`${said(guess, truth)} It is *${truth} ms*. Three of three means waiting for the slowest. The two that died were your slack.` },
      { text: (_, { tally }) => rich`Two processes are gone${tally.refused + tally.unknown ? "" : ", and no client got an error"}. *What if a third one dies?*`,
        act: "Kill a third", run: killThird },
      { text: rich`Two are left, three are needed. New writes are *refused*: nothing was written, try again later. Those that were under way may end as *unknown*. Both are honest. Textbook term: *write quorum*.`,
        act: "Start them again", run: mend },
      { text: rich`All five followers take part again, and *writes go on*. Nobody had to repair anything: the leader sends the three what they have missed.`,
        next: "Next" },
    ],
  },
  {
    title: "Fire",
    prepare: [load(0), overseas(1)],
    steps: [
      { text: rich`Follower 1 stands in the leader’s room, the others are an ocean away. One of five is enough, so writes are quick. *Then the room burns.*`,
        act: "Write, then burn", run: burn },
      { text: rich`The client was told “saved”. The leader and follower 1 had the square, and are dead. *The other four look for a new leader.*`,
        act: "Whom do they elect?", run: whyNobodyLeads },
      { text: (reason) => rich`“${reason.split(". ")[0]}.” With fewer, nobody is sure to know the newest write. *They would rather stand still than forget.*`,
        act: "Force it", run: force },
      { text: (lost) => lost
        ? rich`*One saved write is lost.* The cross marks it. It was on the two that burned, and nowhere else.`
        : rich`*This time nothing is lost*: a copy was across the ocean before the leader was dead. Nobody could be sure of that.`,
        act: "Start the two again", run: bringBack },
      { text: (keptOut, { tally }) => keptOut.length
        ? rich`They come back, and *${keptOut.length > 1 ? "both still remember" : "one still remembers"} the lost write*. Two pasts cannot both be true, so whoever has the other is kept out until somebody decides to copy anew.`
        : rich`They come back and learn the cluster’s past.${tally.lost ? rich` *What only they knew is gone for good.*` : ""}`,
        act: "The same with three of five", run: async (cluster) => {
          await mend(cluster);
          await cluster.send(...overseas(3));
        } },
      { text: rich`The same room, the same fire. But now “saved” means that *three of five* have it, so two of them are overseas.`,
        act: "Write, then burn", run: async (cluster) => nextLeader(cluster, await burn(cluster)) },
      { text: (leader, { tally }) => rich`*Now ${spoken(leader)} leads, and nothing is lost.*${tally.lost ? " The lost write below is the first fire’s." : ""} Nobody had to decide. That is what the slower writes have paid for. Textbook term: *failover*.`,
        next: "Play freely" },
    ],
  },
];
