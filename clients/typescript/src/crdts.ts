// Reads and updates of CRDTs: counters, sets, flags, registers and maps.

import type { MessageInitShape } from "@bufbuild/protobuf";
import { checkOptions, type Expiry, nameIn, namesIn, valueIn } from "./convert.js";
import { type DynamoError, Invalid } from "./errors.js";
import type { Found } from "./found.js";
import { type FieldUpdateSchema, KeyValue, type UpdateRequestSchema, type UpdateResponse } from "./kv_pb.js";
import type { Operation } from "./operation.js";
import { find } from "./reads.js";
import { AttemptHistory } from "./retries.js";
import type { MapChange, WindowCount } from "./types.js";
import { newOpId, writeFields } from "./writes.js";

type DataType = "counter" | "set" | "flag" | "register" | "map";
type UpdateOperation = NonNullable<MessageInitShape<typeof UpdateRequestSchema>["operation"]>;
type FieldOperation = NonNullable<MessageInitShape<typeof FieldUpdateSchema>["operation"]>;

interface FieldUpdate {
  readonly name: Uint8Array;
  readonly operation: FieldOperation;
  /** A removal needs the context of a read. */
  readonly isRemoval: boolean;
}

const FIELD_OPERATIONS = ["increment", "add", "discard", "flag", "register", "remove"];

/** Reads a key that is absent or holds the given type. Throws `Invalid` for any other value. */
export async function read(operation: Operation, type: DataType): Promise<Found> {
  const found = await find(operation);
  if (found.exists && found[type] === undefined) {
    throw new Invalid(`the key holds no ${type}, but a value of another type; check the bucket`, operation.details());
  }
  return found;
}

export function update(
  operation: Operation,
  change: UpdateOperation,
  fields: Partial<Expiry> & { context?: Uint8Array; returnValue?: boolean; mustExpire?: boolean },
): Promise<UpdateResponse> {
  const request = { ...writeFields(operation), operation: change, keepExpiry: true, ...fields };
  return operation.write(KeyValue.method.update, (attempt) => ({ ...request, attempt }));
}

/** Reads the key for its context, and applies a removal unless the key is absent. */
export async function remove(operation: Operation, type: DataType, change: UpdateOperation): Promise<void> {
  const { exists, context } = await read(operation, type);
  if (exists) await update(operation, change, { context });
}

/** Returns the counter after the increment, and the time until it expires. */
export async function increment(
  operation: Operation,
  by: number | bigint,
  expiry: Expiry & { mustExpire?: boolean },
  again: DynamoError | undefined,
): Promise<WindowCount> {
  const value = amountIn(operation, by);
  makeRetryable(operation, again);
  const { typed, expiresInMs } = await update(
    operation,
    { case: "increment", value },
    { ...expiry, returnValue: true },
  );
  // The node omits the value if its own read after the update fails.
  const count = typed?.value.case === "counter" ? typed.value.value : (await read(operation, "counter")).counter;
  return { count: Number(count ?? 0), remainingMs: Number(expiresInMs || expiry.initialTtlMs) };
}

export async function updateMap(
  operation: Operation,
  changes: Iterable<MapChange>,
  expiry: Expiry,
  again: DynamoError | undefined,
): Promise<void> {
  if (typeof changes !== "object" || !changes?.[Symbol.iterator]) {
    throw new TypeError('a map update takes a list of changes, such as [{ field: "milk", increment: 1 }]');
  }
  let updates = Array.from(changes).flatMap((change) => fieldUpdateIn(operation, change) ?? []);
  makeRetryable(operation, again);
  let context: Uint8Array = new Uint8Array();
  if (updates.some(({ isRemoval }) => isRemoval)) {
    const found = await read(operation, "map");
    if (found.exists) context = found.context;
    else updates = updates.filter(({ isRemoval }) => !isRemoval);
  }
  if (updates.length === 0) return;
  const fields = updates.map(({ name, operation }) => ({ name, operation }));
  await update(operation, { case: "map", value: { fields } }, { ...expiry, context });
}

/** Gives the operation an op_id that a later call can reuse. Continues the failed call `again`, if there is one. */
function makeRetryable(operation: Operation, again: DynamoError | undefined): void {
  operation.opId = again?.opId || newOpId();
  operation.history = again?.opId ? AttemptHistory.resume(again) : new AttemptHistory();
  if (again?.opId) operation.recordOutcome(again.outcome ?? "unknown");
}

/** Validates one change of a map. Returns undefined for an empty list of set members. */
function fieldUpdateIn(operation: Operation, change: MapChange): FieldUpdate | undefined {
  checkOptions(change, ["field", ...FIELD_OPERATIONS]);
  if (FIELD_OPERATIONS.filter((name) => name in change).length !== 1) {
    throw new TypeError(`a map change needs exactly one of ${FIELD_OPERATIONS.join(", ")}`);
  }
  const name = nameIn(change.field);
  const build = (operation: FieldOperation, isRemoval = false) => ({ name, operation, isRemoval });
  if ("increment" in change) return build({ case: "increment", value: amountIn(operation, change.increment) });
  if ("register" in change) return build({ case: "register", value: valueIn(change.register) });
  if ("add" in change) {
    const add = namesIn(change.add);
    return add.length > 0 ? build({ case: "set", value: { add } }) : undefined;
  }
  if ("discard" in change) {
    const remove = namesIn(change.discard);
    return remove.length > 0 ? build({ case: "set", value: { remove } }, true) : undefined;
  }
  if ("flag" in change) {
    if (typeof change.flag !== "boolean") throw new TypeError(`flag must be a boolean, not ${typeof change.flag}`);
    return build({ case: "flag", value: change.flag }, !change.flag);
  }
  if (change.remove !== true) throw new TypeError("remove must be true; to remove set members, use discard");
  return build({ case: "remove", value: true }, true);
}

function amountIn(operation: Operation, by: number | bigint): bigint {
  if (Number.isSafeInteger(by) || (typeof by === "bigint" && BigInt.asIntN(64, by) === by)) return BigInt(by);
  throw new Invalid(`an increment must be a 64-bit integer, not ${by}`, operation.details());
}
