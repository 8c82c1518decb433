// Regenerates the screenshots of the web page in this directory from its fixtures. Needs Debian's `nodejs`
// and `chromium`.
// usage: node docs/images/screenshots.mjs
import { fileURLToPath } from 'node:url';

import { Browser } from '../../node/ui/test/browser.mjs';
import { serve } from '../../node/ui/test/serve.mjs';

const server = await serve();
const browser = await Browser.start();
for (const name of ['healthy', 'zone-gone', 'scale-out']) {
  await browser.open(`http://127.0.0.1:${server.port}/${name}/`);
  await browser.until("document.querySelector('#ring path')");
  await browser.screenshot(fileURLToPath(new URL(`${name}.png`, import.meta.url)), false);
}
await browser.close();
await server.close();
