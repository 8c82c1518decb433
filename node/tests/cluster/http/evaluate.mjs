// Remote control of a headless Chromium for cors.rs. Each line on standard input is a JSON array
// [method, argument] that calls a method of Browser. Each line on standard output is a call's result as JSON.
import { createInterface } from 'node:readline';

import { Browser } from '../../../ui/test/browser.mjs';

const browser = await Browser.start();
try {
  for await (const line of createInterface({ input: process.stdin })) {
    const [method, argument] = JSON.parse(line);
    console.log(JSON.stringify((await browser[method](argument)) ?? null));
  }
} finally {
  await browser.close();
}
