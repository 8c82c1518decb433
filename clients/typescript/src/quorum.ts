// Tunable consistency: validates the `quorum` option and converts it to request fields.

import { checkOptions } from "./convert.js";
import { Invalid } from "./errors.js";
import { Replicas_Level as Level } from "./kv_pb.js";
import type { Quorum, Replicas } from "./types.js";

type Amount = { amount: { case: "count"; value: number } | { case: "level"; value: Level } };

/** The quorum fields of read and write requests. */
export interface QuorumFields {
  readonly read: { r?: Amount; pr?: Amount };
  readonly write: { w?: Amount; pw?: Amount; dw?: Amount };
}

const READ = ["r", "pr"] as const;
const WRITE = ["w", "pw", "dw"] as const;
const LEVELS = new Map<Replicas, Level>([
  ["one", Level.ONE],
  ["quorum", Level.QUORUM],
  ["all", Level.ALL],
]);

/** Returns the inherited fields, overridden by those that `quorum` sets. */
export function quorumIn(quorum: Quorum, inherited: QuorumFields | undefined): QuorumFields {
  checkOptions(quorum, [...READ, ...WRITE]);
  const convert = (names: readonly (keyof Quorum)[]) =>
    Object.fromEntries(
      names.flatMap((name) => (quorum[name] === undefined ? [] : [[name, amountIn(name, quorum[name])]])),
    );
  return { read: { ...inherited?.read, ...convert(READ) }, write: { ...inherited?.write, ...convert(WRITE) } };
}

function amountIn(name: string, replicas: Replicas): Amount {
  const level = LEVELS.get(replicas);
  if (level) return { amount: { case: "level", value: level } };
  if (typeof replicas === "number" && replicas >>> 0 === replicas)
    return { amount: { case: "count", value: replicas } };
  throw new Invalid(`${name} is ${replicas}; it must be a number of replicas, "one", "quorum" or "all"`);
}
