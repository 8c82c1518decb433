/// <reference lib="esnext.disposable" preserve="true" />

export { Client } from "./client.js";
export { Conflict, Denied, DynamoError, Invalid, type Outcome, Unavailable } from "./errors.js";
export { type Data, Found, type MapValue } from "./found.js";
export type * from "./types.js";
