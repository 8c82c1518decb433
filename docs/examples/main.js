const { randomBytes } = require("node:crypto");
const { promisify } = require("node:util");
const grpc = require("@grpc/grpc-js");
const { loadSync } = require("@grpc/proto-loader");

const { KeyValue } = grpc.loadPackageDefinition(loadSync("proto/proto/dynamo/v1/kv.proto", { longs: String })).dynamo.v1;
const config = {
  loadBalancingConfig: [{ round_robin: {} }],
  methodConfig: [{ name: [{ service: "dynamo.v1.KeyValue" }], timeout: "2s", retryPolicy: {
    maxAttempts: 4, initialBackoff: "0.05s", maxBackoff: "0.5s", backoffMultiplier: 2, retryableStatusCodes: ["UNAVAILABLE"] } }],
};
const store = new KeyValue("dns:///demo-nodes.shop.svc:7700", grpc.credentials.createInsecure(), {
  "grpc.service_config": JSON.stringify(config),
});
const get = promisify(store.get.bind(store)), put = promisify(store.put.bind(store));

/** Replaces all siblings of a key with their merged value. */
async function update(key, merge) {
  let found, value;
  do {
    found = await get({ key: Buffer.from(key), absentOk: true });
    value = merge((found.versions ?? []).map((version) => version.value));
    await put({ key: Buffer.from(key), value: Buffer.from(value), context: found.context,
      opId: randomBytes(16), attempt: { mayBeRetry: true } });
  } while (found.leftOut);
  return value;
}

const addMilk = (values) => [...new Set(["milk", ...values].join(",").split(","))].sort().join(",");
update("cart", addMilk).then((value) => {
  console.log(value);
  store.close();
});
