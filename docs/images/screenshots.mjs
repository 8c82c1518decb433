// Regenerates zone-down.png: the web UI of a real cluster in step 4 of the tutorial. Needs Debian's `nodejs`
// and `chromium`, and the project's binaries on the PATH.
// usage: node docs/images/screenshots.mjs
import { execFileSync, spawn } from 'node:child_process';
import { fileURLToPath } from 'node:url';

import { Browser, until } from '../../node/ui/test/browser.mjs';

const cluster = spawn('dynamo-local', ['--temporary'], { stdio: ['pipe', 'pipe', 'inherit'] });
process.on('exit', () => cluster.kill());
let output = '';
cluster.stdout.on('data', (data) => (output += data));
await until(() => output.includes('DYNAMO_ADMIN='), 'the cluster');
cluster.stdin.write('kill zone-c\n');
await until(() => output.includes('killed zone-c'), 'the outage');
const endpoint = /DYNAMO_ENDPOINT=([^,]+)/.exec(output)[1];
execFileSync('dynamoctl', ['--endpoint', endpoint, 'put', 'cart:bob', 'bread']);

const browser = await Browser.start();
await browser.open(/browser: (\S+)/.exec(output)[1], { height: 730 });
await browser.until("/hinted/.test(document.querySelector('#detail').textContent)");
await browser.screenshot(fileURLToPath(new URL('zone-down.png', import.meta.url)), false);
await browser.close();
cluster.kill();
