// Serves the page as a node does, with fixtures in place of a cluster: `/healthy/`, `/zone-gone/` and so on.
// When run directly, prints the URLs and serves until it is stopped.
import { readFileSync, readdirSync } from 'node:fs';
import { createServer } from 'node:http';

const PAGE_DIR = new URL('../', import.meta.url);
const CONTENT_TYPES = { html: 'text/html', css: 'text/css', js: 'text/javascript' };
/** The headers that `README.md` specifies for a node. */
const HEADERS = {
  'content-security-policy':
    "default-src 'none'; script-src 'self'; style-src 'self'; connect-src 'self'; img-src data:; " +
    "base-uri 'none'; form-action 'none'; frame-ancestors 'none'",
  'cache-control': 'no-store',
  'x-content-type-options': 'nosniff',
  'referrer-policy': 'no-referrer',
};

/** @returns {string[]} the fixture names */
export const fixtures = () =>
  readdirSync(new URL('fixtures/', PAGE_DIR))
    .filter((file) => file.endsWith('.json'))
    .map((file) => file.slice(0, -5));

/**
 * @param {number} [port] 0 for any free port
 * @returns {Promise<{port: number, requests: string[], overrides: Map<string, object>, close: Function}>}
 *   `requests` logs every request. `overrides` replaces responses: the key `healthy` replaces that fixture's
 *   overview, and `healthy/key`, `healthy/buckets` and `healthy/top` replace its other responses with a body
 *   or an HTTP status. `healthy/usage Bearer TOKEN` is the usage page's response for that token.
 */
export async function serve(port = 0) {
  const requests = [];
  const overrides = new Map();
  const rounds = new Map();
  const server = createServer((request, response) => {
    requests.push(`${request.method} ${request.url}`);
    const [, name, path] = /^\/([\w-]+)\/(.*)$/.exec(request.url) ?? [];
    const send = (status, type, body) => {
      response.writeHead(status, { ...HEADERS, 'content-type': `${type}; charset=utf-8` }).end(body);
    };
    if (!fixtures().includes(name)) return send(404, 'text/plain', 'No such fixture.\n');
    if (path === 'v1/usage') {
      const usage = overrides.get(`${name}/usage ${request.headers.authorization}`);
      return usage ? send(200, 'application/json', JSON.stringify(usage)) : send(401, 'text/plain', 'denied');
    }
    if (path.startsWith('ui/')) {
      const fixture = JSON.parse(readFileSync(new URL(`fixtures/${name}.json`, PAGE_DIR), 'utf8'));
      const [, endpoint] = /^ui\/v1\/(key|buckets|top)$/.exec(path) ?? [];
      if (endpoint) {
        const body = overrides.get(`${name}/${endpoint}`) ?? fixture[endpoint];
        if (typeof body === 'number') return send(body, 'text/plain', '');
        return send(200, 'application/json', JSON.stringify(body));
      }
      if (path.startsWith('ui/v1/partition/')) {
        const text = request.method === 'POST' ? 'Repair finished.' : "The replicas' Merkle trees are equal.";
        return send(200, 'text/plain', text);
      }
      const round = rounds.get(name) ?? 0;
      rounds.set(name, round + 1);
      const overview = overrides.get(name) ?? fixture.cluster[Math.min(round, fixture.cluster.length - 1)];
      return send(200, 'application/json', JSON.stringify(overview));
    }
    const file = path.replace(/(^|\/)$/, '$1index.html');
    const type = CONTENT_TYPES[file.split('.').at(-1)];
    if (!/^(usage\/)?[a-z]+\.(html|css|js)$/.test(file)) return send(404, 'text/plain', 'No such file.\n');
    return send(200, type, readFileSync(new URL(file, PAGE_DIR)));
  });
  await new Promise((resolve) => {
    server.listen(port, '127.0.0.1', resolve);
  });
  const close = () =>
    new Promise((resolve) => {
      server.close(resolve);
      server.closeAllConnections();
    });
  return { port: server.address().port, requests, overrides, close };
}

if (import.meta.main) {
  const { port } = await serve(Number(process.argv[2] ?? 0));
  for (const name of fixtures()) console.log(`http://127.0.0.1:${port}/${name}/`);
}
