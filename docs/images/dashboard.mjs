// Renders the chart's Grafana dashboard to dashboard.png, with the last SECONDS of data from a running
// Prometheus. Called by `scripts/monitoring`.
// usage: node docs/images/dashboard.mjs LIBRARIES PROMETHEUS SECONDS
import { readFileSync } from 'node:fs';
import { createServer } from 'node:http';
import { createRequire } from 'node:module';
import { join } from 'node:path';
import { fileURLToPath } from 'node:url';

import { Browser } from '../../node/ui/test/browser.mjs';

/** The grid row of the operator's panels. They are omitted, because a local cluster has no operator. */
const OPERATOR_ROW_Y = 49;

const [libraries, prometheus, seconds] = process.argv.slice(2);
// Fix the end of the time range before bundling, which can be slow. It is 30 s past a full minute, so that
// the right edge does not clip a label of the time axis.
const to = Math.floor((Date.now() / 1000 - 30) / 60) * 60 + 30;
const localPath = (file) => fileURLToPath(new URL(file, import.meta.url));
const { outputFiles } = await createRequire(`${libraries}/`)('esbuild').build({
  entryPoints: [localPath('dashboard.jsx')],
  nodePaths: [join(libraries, 'node_modules')],
  bundle: true,
  minify: true,
  write: false,
  outdir: '/',
  format: 'esm',
  jsx: 'automatic',
  define: { 'process.env.NODE_ENV': '"production"' },
  loader: { '.woff': 'dataurl', '.woff2': 'dataurl', '.ttf': 'empty' },
  logLevel: 'error',
});
const files = new Map(outputFiles.map(({ path, contents }) => [path, contents]));
files.set(
  '/',
  '<!doctype html><meta charset="utf-8"><link rel="stylesheet" href="dashboard.css"><main></main>' +
    '<script type="module" src="dashboard.js"></script>',
);
const CONTENT_TYPES = { js: 'text/javascript', css: 'text/css', svg: 'image/svg+xml', '/': 'text/html' };
const server = createServer(({ url }, response) => {
  const type = CONTENT_TYPES[url.split('.').at(-1)];
  // The path at which a Grafana server serves its icons.
  const icon = /^\/public\/build\/(img\/icons\/\w+\/[\w-]+\.svg)$/.exec(url)?.[1];
  const body = icon
    ? readFileSync(join(libraries, 'node_modules/@grafana/ui/dist/public', icon))
    : files.get(url);
  response.writeHead(body ? 200 : 404, { 'content-type': type ?? 'text/plain' }).end(body);
}).listen(0, '127.0.0.1');
await new Promise((resolve) => server.once('listening', resolve));

const browser = await Browser.start();
await browser.open(`http://127.0.0.1:${server.address().port}/`, { height: OPERATOR_ROW_Y * 38 + 8 });
const source = {
  prometheus,
  from: to - Number(seconds),
  to,
  variables: { namespace: 'local', cluster: 'ring', __rate_interval: '20s' },
};
const iconCount = await browser.evaluate(`draw(${JSON.stringify(source)}, ${OPERATOR_ROW_Y})`);
await browser.until(`document.querySelectorAll('svg path').length >= ${iconCount}`);
await browser.screenshot(localPath('dashboard.png'), false);
await browser.close();
server.close();
